package lockd

import (
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"
)

const secret = "MC4CAQAwBQYDK2VwBCIEIGh0dHBzOi8vZXhhbXBsZS5pbnZhbGlkL3NlY3JldHMh"

func TestTOMLWithCommentsQuotesAndLineBreaksIsRead(t *testing.T) {
	text := "\ufeff# a comment\r\n\"cell\" = 'a\\b' # more\r\n" +
		"nodes = [\n \"x#\\u0041\", # one\n 'y',\n]\nticket_keys=[]"
	want := map[string][]string{"cell": {`a\b`}, "nodes": {"x#A", "y"}, "ticket_keys": {}}
	if got, err := parseTOML(text); !reflect.DeepEqual(got, want) {
		t.Fatal(got, err)
	}
}

func TestMistakesInTheFileAreNamedWithoutSecrets(t *testing.T) {
	const rest = "\nnodes = ['a:1']\ncertificate = 'c'\nkey = 'k'\n"
	cell := "cell = '" + strings.Repeat("0", 32) + "'"
	for text, want := range map[string]string{
		"\n\nnode = ['a:1']":                         "line 3: unknown key `node`",
		"[[prefix]]\nnames = 'a/'":                   "supports one cell",
		"prefix = [{names = 'a/'}]":                  "supports one cell",
		"[cell]\nclient_config = 'a'":                "expected key",
		"nodes = 'a:1'":                              "`nodes` must be an array",
		"nodes = ['a:1' 'b:1']":                      "`nodes` must be an array",
		"nodes = ['a:1',":                            "`nodes` must be an array",
		"cell = 1":                                   "`cell` must be a string",
		"cell = 'a' ca = 'b'":                        "`cell` must be a string",
		"key = '''\n" + secret + "'''":               "`key` must be a string",
		"\xff\xfec\x00a\x00 \x00=\x00":               "must be UTF-8",
		"ca = \u201ca\u201d":                         "straight quotes",
		"ca =\u00a0'a'":                              "plain spaces",
		"# old\rca = 'a'\rkey = 'k'\r":               "Windows line ends",
		secret + "=":                                 "expected key",
		"ca = 'a'\nca = 'b'":                         "`ca` is given twice",
		cell + rest:                                  "`ca` is missing",
		"cell = '00'\nca = 'a'" + rest:               "32 hexadecimal digits",
		cell + rest + "ca = 'absent.pem'":            "`ca` names absent.pem",
		cell + rest + "ca = '" + secret + "'":        "looks like a key",
		cell + rest + "ca = 'a'\ntransport = 'quic'": "has no QUIC",
	} {
		t.Chdir(t.TempDir())
		if err := os.WriteFile("client.toml", []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		expectInvalid(t, Config{File: "client.toml"}, want)
	}
}

func TestMistakesInTheEnvironmentAreNamedWithoutSecrets(t *testing.T) {
	// golden is the same encoded client identity as in lockd/client/src/source.rs. Its certificates
	// are not real.
	const golden = "lkid1.AQcHBwcHBwcHBwcHBwcHBwcBA2E6MQEBAQIBAwEBBAA"
	for _, test := range []struct{ identity, file, transport, want string }{
		{golden[:20] + "\n " + golden[20:], "", "tcp", "`ca` has no certificate"},
		{golden[:40], "", "", "truncated or damaged"},
		{golden + "AAAA", "", "", "truncated or damaged"},
		{"lkid1." + secret, "", "", "truncated or damaged"},
		{"lkid2." + secret, "", "", "unknown format"},
		{golden, "client.toml", "", "not both"},
		{"", "lkid1." + secret, "", "looks like a key"},
		{"", "", "", "client.toml: "},
		{golden, "", "quic", "LOCKD_TRANSPORT must be auto or tcp"},
	} {
		t.Setenv("LOCKD_IDENTITY", test.identity)
		t.Setenv("LOCKD_CONFIG", test.file)
		t.Setenv("LOCKD_TRANSPORT", test.transport)
		expectInvalid(t, Config{}, test.want)
	}
}

func TestDefaultDescriptionNamesTheHost(t *testing.T) {
	var config Config
	host, _ := os.Hostname()
	if err := config.complete(); err != nil || !strings.HasSuffix(config.Description, "] on "+host) {
		t.Fatal(config.Description, err)
	}
}

func TestSettingsOutOfRangeAreNamed(t *testing.T) {
	expectInvalid(t, Config{TTL: 10}, "TTL is 10ns")
	expectInvalid(t, Config{Timeout: 10}, "Timeout is 10ns")
	expectInvalid(t, Config{Description: "a\n"}, "the description")
	expectInvalid(t, Config{Labels: map[string]string{"a": "\xff"}}, "a label")
}

func FuzzConfigurationNeverPanics(f *testing.F) {
	f.Add("nodes = [\n'a', \"b\"]\n")
	f.Add("lkid1.AQcHBwcHBwcHBwcHBwcHBwcBA2E6MQEBAQIBAwEBBAA")
	f.Fuzz(func(t *testing.T, text string) {
		parseTOML(text)
		decodeIdentity(text)
	})
}

func expectInvalid(t *testing.T, config Config, want string) {
	t.Helper()
	_, err := config.Connect(t.Context())
	if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want %q", err, want)
	} else if strings.Contains(err.Error(), secret[:16]) {
		t.Errorf("the error has the secret: %v", err)
	}
}
