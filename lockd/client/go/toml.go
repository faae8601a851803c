// A parser for the part of TOML that client.toml needs: keys with a string or an array of strings.
// Its errors never quote a value, which could be a pasted private key.

package lockd

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
)

// tomlFormat ends each syntax error, because editors hide these faults.
const tomlFormat = "; the file must be UTF-8, with straight quotes, plain spaces, and Unix or " +
	"Windows line ends"

var (
	tomlToken = regexp.MustCompile(`#[^\r\n]*|"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|[\w-]+|[^ \t\r]`)
	plainKey  = regexp.MustCompile(`^[A-Za-z_-]{1,24}$`)

	errSeveralCells = errors.New("`[[prefix]]` gives some locks to other cells, and the Go " +
		"client supports one cell: use a Client for each cell, with a configuration of its own")
)

// isArray lists the keys of client.toml, and says which of them take an array.
var isArray = map[string]bool{
	"cell": false, "nodes": true, "ca": false, "certificate": false, "key": false,
	"ticket_keys": true, "transport": false,
}

type tomlParser struct {
	tokens []string
	line   int
}

// parseTOML returns the strings of each key.
func parseTOML(text string) (map[string][]string, error) {
	p := tomlParser{tomlToken.FindAllString(strings.TrimPrefix(text, "\ufeff"), -1), 1}
	values := map[string][]string{}
	for p.skipLines(); len(p.tokens) > 0; p.skipLines() {
		if err := p.entry(values); err != nil {
			return nil, fmt.Errorf("line %d: %w", p.line, err)
		}
	}
	return values, nil
}

func (p *tomlParser) entry(values map[string][]string) error {
	table := p.take("[")
	p.take("[")
	key := strings.Trim(p.next(), `"'`)
	array, known := isArray[key]
	switch {
	case key == "prefix":
		return errSeveralCells
	case !known && plainKey.MatchString(key):
		return fmt.Errorf("unknown key `%s`: a client.toml has cell, nodes, ca, certificate, "+
			"key, ticket_keys and transport", key)
	case !known || table || !p.take("="):
		return errors.New(`expected key = "value"` + tomlFormat)
	case values[key] != nil:
		return fmt.Errorf("`%s` is given twice", key)
	}
	read, expected := p.one, "a string in quotes, on one line"
	if array {
		read, expected = p.array, `an array of strings, such as ["a", "b"]`
	}
	values[key] = read()
	if values[key] == nil || !(len(p.tokens) == 0 || p.atLineEnd()) {
		return fmt.Errorf("`%s` must be %s%s", key, expected, tomlFormat)
	}
	return nil
}

// one reads a string. It returns nil for anything else.
func (p *tomlParser) one() []string {
	token := p.next()
	if len(token) >= 2 && token[0] == '\'' {
		return []string{token[1 : len(token)-1]}
	}
	if text, err := strconv.Unquote(token); err == nil {
		return []string{text}
	}
	return nil
}

// array reads an array of strings. It returns nil for anything else.
func (p *tomlParser) array() []string {
	if !p.take("[") {
		return nil
	}
	items := []string{}
	for p.skipLines(); !p.take("]"); p.skipLines() {
		item := p.one()
		if item == nil {
			return nil
		}
		items = append(items, item...)
		if p.skipLines(); p.take("]") {
			break
		} else if !p.take(",") {
			return nil
		}
	}
	return items
}

func (p *tomlParser) atLineEnd() bool {
	return p.tokens[0] == "\n" || p.tokens[0][0] == '#'
}

// skipLines skips comments and line breaks.
func (p *tomlParser) skipLines() {
	for len(p.tokens) > 0 && p.atLineEnd() {
		if p.next() == "\n" {
			p.line++
		}
	}
}

func (p *tomlParser) take(token string) bool {
	return len(p.tokens) > 0 && p.tokens[0] == token && p.next() != ""
}

func (p *tomlParser) next() (token string) {
	if len(p.tokens) > 0 {
		token, p.tokens = p.tokens[0], p.tokens[1:]
	}
	return token
}
