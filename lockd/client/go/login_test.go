package lockd

import (
	"errors"
	"os"
	"strconv"
	"strings"
	"testing"

	"lockd.invalid/lockd/internal/login"
)

// parseGrants reads the words TOKEN:NAME, TOKEN:NAME:SLOT and TOKEN:NAME:shared.
func parseGrants(words string) (grants []Grant) {
	for word := range strings.FieldsSeq(words) {
		parts := append(strings.Split(word, ":"), "")
		token, _ := strconv.ParseUint(parts[0], 10, 64)
		grant := Grant{Name: parts[1], Shared: parts[2] == "shared", Token: token}
		if slot, err := strconv.Atoi(parts[2]); err == nil {
			grant.Name = permitName(grant.Name, slot)
		}
		grants = append(grants, grant)
	}
	return grants
}

func TestLoginsMatchTheSharedVectors(t *testing.T) {
	file, err := os.ReadFile("../contract/logins.txt")
	if err != nil {
		t.Fatal(err)
	}
	kinds := map[string]error{
		"shared": errSharedLogin, "unreadable": login.ErrUnreadable, "no-user": login.ErrNoUser,
		"too-long": login.ErrTooLong,
	}
	var grants []Grant
	value, count := "", 0
	for line := range strings.SplitSeq(string(file), "\n") {
		switch word, text, _ := strings.Cut(line, " "); word {
		case "locks":
			grants = parseGrants(text)
		case "value":
			value = text
		case "login", "error":
			count++
			got, err := loginFor(grants, value)
			isRight := err == nil && got == text
			if word == "error" {
				isRight = got == "" && errors.Is(err, ErrInvalid) && errors.Is(err, kinds[text]) &&
					!strings.Contains(err.Error(), "s3c")
			}
			if !isRight {
				t.Errorf("%q: got %q and %v, want %s", value, got, err, line)
			}
		}
	}
	if count == 0 {
		t.Error("the file has no vectors")
	}
}
