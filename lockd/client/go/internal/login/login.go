// Package login puts the prefix of a fenced login in front of the user names in a connection
// string, and changes no other byte. lockd/client/contract/logins.txt has the rules.
package login

import (
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// maxUserBytes is the longest user name, with its prefixes, that every driver sends whole.
const maxUserBytes = 96

// The errors of Insert. They do not quote the value, which may have a password.
var (
	ErrUnreadable = errors.New("the user name cannot be found with certainty: pass a URL, " +
		"a keyword string of libpq or .NET, a MySQL DSN or a bare user name, and " +
		"percent-encode special characters in a URL")
	ErrNoUser  = errors.New("the value names no user, or an empty one: add the database user to it")
	ErrTooLong = fmt.Errorf("the user name would have more than %d bytes, which some drivers "+
		"truncate: use fewer locks or shorter names", maxUserBytes)
)

const (
	space = `\t\n\v\f\r `
	key   = `^[` + space + `]*(\w+)[` + space + `]*=[` + space + `]*`
)

var (
	keyword     = regexp.MustCompile(key)
	blank       = regexp.MustCompile(`^[` + space + `]*$`)
	quotedText  = regexp.MustCompile(`(?s)^'((?:[^'\\]|\\.)*)'`)
	plainText   = regexp.MustCompile(`(?s)^((?:[^\\` + space + `]|\\.)*)`)
	backslashed = regexp.MustCompile(`(?s)\\(.)`)

	spaces     = regexp.MustCompile(`[` + space + `]+`)
	separators = regexp.MustCompile(`^[;` + space + `]*`)
	dotnetKey  = regexp.MustCompile(`^([\w-][\w` + space + `-]*)=(=?)[` + space + `]*`)
	dotnetText = regexp.MustCompile(`^("(?:[^"]|"")*"|'(?:[^']|'')*'|[^;'"][^;]*?|)` +
		`[` + space + `]*(?:;[;` + space + `]*|$)`)
	dotnetUser = regexp.MustCompile(`(?i)^(?:user|userid|username|uid)$`)
	laterPair  = regexp.MustCompile(`(?s)[` + space + `].*=`)

	scheme  = regexp.MustCompile(`^[\w+.-][\w+.:-]*$`)
	port    = regexp.MustCompile(`^\d*(?:,|$)`)
	encoded = regexp.MustCompile(`%[[:xdigit:]]{2}`)
	notBare = regexp.MustCompile(`[\x00- :/='"]`)
)

// Prefix returns the text that goes in front of a user name for one grant.
func Prefix(lock string, token uint64) string {
	text := fmt.Appendf(nil, "lk~%d~", token)
	for _, c := range []byte(lock) {
		if ('a' <= c|0x20 && c|0x20 <= 'z') || ('0' <= c && c <= '9') || c == '_' || c == '-' {
			text = append(text, c)
		} else {
			text = fmt.Appendf(text, ".%02X", c)
		}
	}
	return string(text) + "~"
}

// Insert puts a prefix in front of every user that a value names, because drivers disagree about
// which of several counts.
func Insert(prefix, value string) (string, error) {
	users, isReadable := find(value)
	switch {
	case !isReadable:
		return "", ErrUnreadable
	case len(users) == 0 || slices.ContainsFunc(users, func(u user) bool { return u.name == "" }):
		return "", ErrNoUser
	}
	var result strings.Builder
	copied := 0
	for _, u := range users {
		if len(prefix)+len(u.name) > maxUserBytes {
			return "", ErrTooLong
		}
		result.WriteString(value[copied:u.offset] + prefix)
		copied = u.offset
	}
	return result.String() + value[copied:], nil
}

type user struct {
	offset int    // in the value
	name   string // decoded
}

func find(value string) (users []user, isReadable bool) {
	switch users := inDotnet(value); {
	case len(users) > 0:
		return users, true
	case keyword.MatchString(value):
		return inKeywords(value)
	case strings.Contains(value, "://"):
		return inURL(value)
	case strings.Contains(value, "/"):
		return inDSN(value)
	}
	return []user{{0, value}}, !notBare.MatchString(value)
}

// inDotnet returns the users of a connection string of .NET, and none if the value has another
// form. libpq's strings can contain semicolons too.
func inDotnet(value string) (users []user) {
	if !strings.Contains(value, ";") {
		return nil
	}
	rest := separators.ReplaceAllString(value, "")
	for isFirst := true; rest != ""; isFirst = false {
		pair := dotnetKey.FindStringSubmatch(rest)
		// In .NET, == is a part of the key.
		if pair == nil || pair[2] != "" {
			return nil
		}
		rest = rest[len(pair[0]):]
		match := dotnetText.FindStringSubmatch(rest)
		if match == nil {
			return nil
		}
		isUser := dotnetUser.MatchString(spaces.ReplaceAllString(pair[1], ""))
		offset, text := len(value)-len(rest), match[1]
		switch {
		case strings.IndexAny(text, `"'`) == 0:
			quote := text[:1]
			offset, text = offset+1, strings.ReplaceAll(text[1:len(text)-1], quote+quote, quote)
		case isFirst && laterPair.MatchString(text), isUser && strings.ContainsAny(text, "={}"):
			return nil
		}
		if isUser {
			users = append(users, user{offset, text})
		}
		rest = rest[len(match[0]):]
	}
	return users
}

func inKeywords(value string) (users []user, isReadable bool) {
	for rest := value; !blank.MatchString(rest); {
		pair := keyword.FindStringSubmatch(rest)
		if pair == nil {
			return nil, false
		}
		rest = rest[len(pair[0]):]
		form := plainText
		if strings.HasPrefix(rest, "'") {
			form = quotedText
		}
		text := form.FindStringSubmatchIndex(rest)
		if text == nil {
			return nil, false
		} else if pair[1] == "user" {
			name := backslashed.ReplaceAllString(rest[text[2]:text[3]], "$1")
			users = append(users, user{len(value) - len(rest) + text[2], name})
		}
		rest = rest[text[1]:]
	}
	return users, true
}

func inURL(value string) (users []user, isReadable bool) {
	name, rest, _ := strings.Cut(value, "://")
	if !scheme.MatchString(name) {
		return nil, false
	}
	isJDBC := strings.Contains(strings.ToLower(name), "jdbc:")
	if end := endOfCredentials(rest); end >= 0 {
		if isJDBC && strings.Contains(rest[:end], ",") {
			return nil, false
		}
		text, _, _ := strings.Cut(rest[:end], ":")
		users, rest = []user{{len(value) - len(rest), decode(text)}}, rest[end+1:]
	}
	place, query, _ := strings.Cut(rest, "?")
	// As in app:pass://word@tcp(db)/shop, the schemes may be the credentials of a DSN.
	isDSN := !isJDBC && strings.Contains(name, ":") && strings.Contains(place, "(")
	if isDSN || strings.ContainsAny(place, "=@#") {
		return nil, false
	}
	offset := len(value) - len(query)
	for part := range strings.SplitSeq(query, "&") {
		key, text, _ := strings.Cut(part, "=")
		if key == "user" {
			users = append(users, user{offset + len(part) - len(text), decode(text)})
		} else if key = strings.ToLower(decode(key)); key == "user" || key == "username" {
			return nil, false
		}
		offset += len(part) + 1
	}
	return users, true
}

// endOfCredentials returns the index of the @ before the hosts in the text after ://, or -1.
func endOfCredentials(text string) int {
	head := text
	if end := strings.IndexAny(text, "/?"); end >= 0 {
		head = text[:end]
	}
	if at := strings.LastIndex(head, "@"); at >= 0 {
		return at
	}
	// A colon that no port follows begins a password, which contains a slash or a question mark.
	if before, after, ok := strings.Cut(head, ":"); ok && !strings.Contains(before, "[") &&
		!port.MatchString(after) {
		return strings.Index(text, "@")
	}
	return -1
}

// decode keeps an invalid escape, which url.PathUnescape would reject.
func decode(text string) string {
	return encoded.ReplaceAllStringFunc(text, func(escape string) string {
		decoded, _ := hex.DecodeString(escape[1:])
		return string(decoded)
	})
}

func inDSN(value string) (users []user, isReadable bool) {
	head := value[:strings.LastIndex(value, "/")]
	credentials, address, ok := strings.CutLast(head, "@")
	if !ok {
		return nil, false
	}
	name, _, _ := strings.Cut(credentials, ":")
	isAddress := address == "" || address == "tcp" || address == "unix" ||
		strings.HasSuffix(address, ")")
	return []user{{0, name}}, isAddress && !notBare.MatchString(name)
}
