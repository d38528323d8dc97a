package terminal

import (
	"fmt"
	"io"
	"strings"
)

// Multiline is text of several lines. It is the only way to print a line break that is not in a format string
// or between two errors. A line break inside one of its elements is escaped.
type Multiline []string

// String returns the escaped lines.
func (m Multiline) String() string {
	lines := make([]string, len(m))
	for i, line := range m {
		lines[i] = Escape(line)
	}
	return strings.Join(lines, "\n")
}

// Fprintf is like [fmt.Fprintf], but escapes the arguments. A line break in a key or a name therefore cannot
// start what looks like another message.
func Fprintf(w io.Writer, format string, args ...any) (int, error) {
	return fmt.Fprintf(w, format, escapeAll(args)...)
}

// Fprintln is like [fmt.Fprintln], but escapes the arguments.
func Fprintln(w io.Writer, args ...any) (int, error) { return fmt.Fprintln(w, escapeAll(args)...) }

func escapeAll(args []any) []any {
	wrapped := make([]any, len(args))
	for i, arg := range args {
		wrapped[i] = escaped{arg}
	}
	return wrapped
}

// escaped formats its value as package fmt would, and escapes the result.
type escaped struct{ value any }

// Format implements [fmt.Formatter].
func (e escaped) Format(f fmt.State, verb rune) {
	format := fmt.FormatString(f, verb)
	switch value := e.value.(type) {
	case Multiline:
		fmt.Fprintf(f, format, value.String())
	case error:
		fmt.Fprintf(f, format, Message(value))
	default:
		fmt.Fprint(f, Escape(fmt.Sprintf(format, value)))
	}
}
