package terminal

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// Escape returns s with Go's escape sequences in place of whatever a terminal would not show as text: control
// characters, invisible characters such as those that reverse the direction of text, and invalid UTF-8.
func Escape(s string) string { return escapeExcept(s, "") }

// escapeExcept is like [Escape], but keeps the characters in layout.
func escapeExcept(s, layout string) string {
	var b strings.Builder
	for len(s) > 0 {
		r, size := utf8.DecodeRuneInString(s)
		char := s[:size]
		s = s[size:]
		if (!unicode.IsGraphic(r) || !utf8.ValidString(char)) && !strings.Contains(layout, char) {
			char = strings.Trim(strconv.Quote(char), `"`)
		}
		b.WriteString(char)
	}
	return b.String()
}

// Message returns the escaped text of err. A [Writer] cannot tell which line breaks are meant as such, but the
// structure of an error can: Message keeps only those next to a wrapped error, as [errors.Join] writes them. A
// line break in a file's name therefore cannot start what looks like another message.
func Message(err error) string {
	var causes []error
	switch wrapper := err.(type) {
	case interface{ Unwrap() error }:
		causes = []error{wrapper.Unwrap()}
	case interface{ Unwrap() []error }:
		causes = wrapper.Unwrap()
	}
	var b strings.Builder
	rest := err.Error()
	for _, cause := range causes {
		if cause == nil {
			continue
		}
		before, after, found := strings.Cut(rest, cause.Error())
		if !found {
			continue
		}
		before, breakBefore := strings.CutSuffix(before, "\n")
		b.WriteString(Escape(before))
		if breakBefore {
			b.WriteByte('\n')
		}
		b.WriteString(Message(cause))
		var breakAfter bool
		if rest, breakAfter = strings.CutPrefix(after, "\n"); breakAfter {
			b.WriteByte('\n')
		}
	}
	return b.String() + Escape(rest)
}

// Lines returns an error with the given text, whose line breaks [Message] keeps.
func Lines(text string) error {
	var lines []error
	for line := range strings.SplitSeq(text, "\n") {
		lines = append(lines, errors.New(line))
	}
	return errors.Join(lines...)
}

// NewJSONEncoder is like [json.NewEncoder], but also escapes the invisible characters that JSON would allow. A
// program that decodes the output gets the same values.
func NewJSONEncoder(w io.Writer) *json.Encoder { return json.NewEncoder(jsonWriter{w}) }

// A jsonWriter relies on the encoder, which writes whole values in valid UTF-8, and escapes the controls of ASCII.
type jsonWriter struct{ out io.Writer }

func (w jsonWriter) Write(p []byte) (int, error) {
	escaped := make([]byte, 0, len(p))
	for _, r := range string(p) {
		if r == '\n' || unicode.IsGraphic(r) {
			escaped = utf8.AppendRune(escaped, r)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, r) {
			escaped = fmt.Appendf(escaped, `\u%04x`, unit)
		}
	}
	if _, err := w.out.Write(escaped); err != nil {
		return 0, err
	}
	return len(p), nil
}
