// Package sqltext reads the leading keywords of statements, to tell how they can affect a
// transaction. It never changes a statement.
package sqltext

import (
	"regexp"
	"slices"
	"strings"
)

// A Kind is the effect that a text can have on its transaction if it succeeds.
type Kind int

const (
	// Work reads or writes, and leaves an open transaction open.
	Work Kind = iota
	// Minor is like Work, but outside a transaction it may not count as one. MySQL only.
	Minor
	// LockTable is like Work, but must precede the transaction's snapshot. PostgreSQL only.
	LockTable
	// MayCommit is like Work, but may end or begin a transaction.
	MayCommit
	// Setting touches no data, and may have to precede the tickets.
	Setting
	// Inert is like Setting, but changes no setting either. PostgreSQL only.
	Inert
	// Begin only begins a transaction. PostgreSQL only.
	Begin
	// Commit only commits.
	Commit
	// Rollback only rolls back, perhaps to a savepoint.
	Rollback
	// Mixed has work beyond the transaction in which it starts. PostgreSQL only.
	Mixed
)

// NeedsTickets reports whether a statement of this kind may touch data.
func (k Kind) NeedsTickets() bool { return k <= MayCommit }

// KeepsTransaction reports whether a successful statement neither begins nor ends a transaction.
func (k Kind) KeepsTransaction() bool { return k < MayCommit || k == Setting || k == Inert }

var commitsInSet = regexp.MustCompile(`(?i)autocommit|/\*`)

// IsWrite reports whether a text is certain to be meant as a write.
func IsWrite(text string) bool {
	first, _ := word(text, skipPostgres)
	return slices.Contains([]string{"insert", "update", "delete", "replace", "merge"}, first)
}

// MayHaveSeveral reports whether a semicolon precedes the end of a text.
func MayHaveSeveral(text string) bool {
	return strings.Contains(trimEnd(text), ";")
}

// trimEnd removes final semicolons and white space, which add no statement.
func trimEnd(text string) string { return strings.TrimRight(text, "; \t\r\n") }

// OfMySQL classifies a text for MariaDB and MySQL. It need not split several statements, because
// the gateway refuses a text that continues after the end of its tickets.
func OfMySQL(text string) Kind {
	if MayHaveSeveral(text) {
		return MayCommit
	}
	first, rest := word(text, skipMySQL)
	second, rest := word(rest, skipMySQL)
	switch first {
	case "select":
		if second == "" && strings.HasPrefix(rest, "@") {
			return Minor
		}
		return Work
	case "insert", "update", "delete", "replace", "with":
		return Work
	case "savepoint", "release", "do", "use", "deallocate":
		return Minor
	case "create", "drop":
		if second == "or" {
			_, rest = word(rest, skipMySQL)
			second, rest = word(rest, skipMySQL)
		}
		// CREATE TEMPORARY SEQUENCE commits.
		if third, _ := word(rest, skipMySQL); second == "temporary" && third == "table" {
			return Minor
		}
	case "analyze":
		if slices.Contains([]string{"select", "insert", "update", "delete", "replace"}, second) {
			return Minor
		}
	case "commit":
		return Commit
	case "rollback":
		return Rollback
	case "show":
		if second == "warnings" || second == "errors" {
			return Setting
		}
		return Minor
	case "set":
		third, _ := word(rest, skipMySQL)
		if second == "transaction" || (second == "session" && third == "transaction") {
			return Setting
		}
		isSpecial := slices.Contains([]string{"statement", "password", "default"}, second)
		if !isSpecial && !commitsInSet.MatchString(text) {
			return Minor
		}
	}
	return MayCommit
}

// OfPostgres classifies a text for PostgreSQL, which may have several statements.
func OfPostgres(text string) Kind {
	kind, begins := Setting, false
	last, count := Setting, 0
	for text = trimEnd(text); text != ""; text = afterStatement(text) {
		first, rest := word(text, skipPostgres)
		if first == "" && (rest == "" || rest[0] == ';') {
			continue
		}
		second, _ := word(rest, skipPostgres)
		next := ofPostgresWords(first, second)
		last, count = next, count+1
		switch {
		case next == Setting || next == Inert:
		case kind == Setting:
			kind, begins = next, next == Begin
		case kind == Commit || kind == Rollback || kind == MayCommit || next == Begin:
			return Mixed
		case next == Commit || next == Rollback:
			kind, begins = MayCommit, begins && next == Rollback
		default:
			kind = Work
		}
	}
	if count == 1 {
		return last
	} else if begins && kind != Begin {
		return Mixed
	}
	return kind
}

func ofPostgresWords(first, second string) Kind {
	switch first {
	case "set", "reset", "show", "discard":
		return Setting
	case "release", "deallocate", "listen", "unlisten", "close":
		return Inert
	case "lock":
		return LockTable
	case "begin", "start":
		return Begin
	case "commit", "end":
		if second != "prepared" {
			return Commit
		}
	case "prepare":
		if second == "transaction" {
			return Commit
		}
	case "rollback", "abort":
		return Rollback
	}
	return Work
}

// afterStatement returns the text behind the first statement of PostgreSQL and its semicolon.
func afterStatement(text string) string {
	if !strings.Contains(text, ";") {
		return ""
	}
	depth := 0 // of BEGIN ATOMIC and CASE in the body of a function
	for previous := ""; text != ""; {
		current := text[:wordLength(text)]
		switch c := text[0]; {
		case current != "":
			text = text[len(current):]
			switch {
			case is(current, "atomic") && is(previous, "begin"), depth > 0 && is(current, "case"):
				depth++
			case depth > 0 && is(current, "end"):
				depth--
			case is(current, "e") && strings.HasPrefix(text, "'"):
				text = afterEscapedString(text)
			}
		case c <= ' ' || c == '(':
			text, current = text[1:], previous
		case strings.HasPrefix(text, "--") || strings.HasPrefix(text, "/*"):
			text, current = skipPostgres(text), previous
		case c == ';' && depth == 0:
			return text[1:]
		case c == '\'' || c == '"':
			_, text, _ = strings.Cut(text[1:], text[:1])
		case c == '$':
			text = afterDollar(text)
		default:
			text = text[1:]
		}
		previous = current
	}
	return ""
}

// is compares a word with a keyword, without the allocation of [strings.ToLower].
func is(word, keyword string) bool {
	return len(word) == len(keyword) && strings.EqualFold(word, keyword)
}

// afterDollar skips a dollar-quoted string, or else only the dollar sign, as of a parameter.
func afterDollar(text string) string {
	tag, _, isClosed := strings.Cut(text[1:], "$")
	if !isClosed || wordLength(tag) < len(tag) {
		return text[1:]
	}
	quote := text[:len(tag)+2]
	_, rest, _ := strings.Cut(text[len(quote):], quote)
	return rest
}

func afterEscapedString(text string) string {
	for i := 1; i < len(text); i++ {
		if text[i] == '\\' || strings.HasPrefix(text[i:], "''") {
			i++
		} else if text[i] == '\'' {
			return text[i+1:]
		}
	}
	return ""
}

// word skips white space, opening parentheses and comments. It returns the next word in lower case,
// or "" if something else comes first.
func word(text string, skipComment func(string) string) (found, rest string) {
	for length := -1; length != len(text); {
		length, text = len(text), skipComment(strings.TrimLeft(text, " \t\r\n\f\v("))
	}
	end := wordLength(text)
	return strings.ToLower(text[:end]), text[end:]
}

// wordLength returns the length of the keyword or unquoted name at the start of a text, or 0.
func wordLength(text string) int {
	for end := range len(text) {
		c := text[end]
		isLetter := ('a' <= c|0x20 && c|0x20 <= 'z') || c == '_' || c >= 0x80
		if !isLetter && (end == 0 || (c != '$' && (c < '0' || c > '9'))) {
			return end
		}
	}
	return len(text)
}

// skipMySQL skips one comment, unless the server would execute it.
func skipMySQL(text string) string {
	switch {
	case strings.HasPrefix(text, "/*!") || strings.HasPrefix(text, "/*M!"):
	case strings.HasPrefix(text, "/*"):
		_, text, _ = strings.Cut(text[2:], "*/")
	case strings.HasPrefix(text, "--") || strings.HasPrefix(text, "#"):
		_, text, _ = strings.Cut(text, "\n")
	}
	return text
}

// skipPostgres skips one comment, which may contain others.
func skipPostgres(text string) string {
	if strings.HasPrefix(text, "--") {
		return strings.TrimLeftFunc(text, func(r rune) bool { return r != '\n' && r != '\r' })
	}
	for depth := 0; text != ""; {
		switch {
		case strings.HasPrefix(text, "/*"):
			depth, text = depth+1, text[2:]
		case depth == 0:
			return text
		case strings.HasPrefix(text, "*/"):
			depth, text = depth-1, text[2:]
		default:
			text = text[1:]
		}
	}
	return ""
}
