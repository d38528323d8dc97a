// Package terminal prints messages and tables that fit the width of a terminal.
//
// It escapes what a terminal would not show as text, so that the name of a file or a key cannot move the
// cursor or hide a part of a message. It does so for a pipe too, whose output may reach a terminal later. Print with
// [Fprintf] and [Fprintln], which also escape the line breaks in their arguments.
//
// Output that does not go to a terminal is never wrapped, so that a program such as grep finds each
// message and each row on one line. Data that must arrive unchanged, such as a value, a token or JSON,
// must not be written through a [Writer].
//
// Tables have no borders, which would take a quarter of the width. Their columns are the same in every
// terminal, so that a guide can show what its reader will see. This package computes the widths itself,
// because the table library's limit on a row cuts text off. It also finds the commands in a message by
// itself: a message cannot contain line breaks for them, because it also reaches logs and pipes, and
// callers append to it. Reconsider the layout if users script against the tables instead of JSON.
package terminal

import (
	"io"
	"os"
	"strings"

	"github.com/jedib0t/go-pretty/v6/text"
	"golang.org/x/term"
)

// minTextWidth is the width below which wrapping would make text harder to read than overflowing does.
const minTextWidth = 10

// A Writer wraps the lines that are too long for its terminal. It keeps no state between writes, so
// each line must arrive in a single call of Write.
type Writer struct {
	// Width is the number of columns of the terminal, or 0 if lines may have any length.
	Width int
	// Wide makes tables show all of their columns, however wide the tables then become.
	Wide bool

	out io.Writer
}

// NewWriter returns a Writer that has the width of the terminal behind out, if there is one. If out is
// already a Writer, NewWriter returns out itself.
func NewWriter(out io.Writer) *Writer {
	if w, ok := out.(*Writer); ok {
		return w
	}
	w := &Writer{out: out}
	if f := fileOf(out); f != nil {
		w.Width, _, _ = term.GetSize(int(f.Fd())) // the width is 0 unless f is a terminal
	}
	return w
}

// Is reports whether a reader or writer is a terminal. A writer that wraps another can reveal the inner
// writer with the method Unwrap() io.Writer.
func Is(stream any) bool {
	f := fileOf(stream)
	return f != nil && term.IsTerminal(int(f.Fd()))
}

func fileOf(stream any) *os.File {
	if wrapper, ok := stream.(interface{ Unwrap() io.Writer }); ok {
		return fileOf(wrapper.Unwrap())
	}
	f, _ := stream.(*os.File)
	return f
}

// Unwrap returns the writer to which w writes. A progress bar needs it, to move the cursor.
func (w *Writer) Unwrap() io.Writer { return w.out }

// Write writes the lines in p. It escapes them as [Escape] does, except for tabs, and wraps those that are too long.
func (w *Writer) Write(p []byte) (int, error) {
	lines := strings.Split(escapeExcept(string(p), "\n\t"), "\n")
	for i, line := range lines {
		if w.Width > 0 && text.StringWidthWithoutEscSequences(line) > w.Width {
			lines[i] = wrapMessage(line, w.Width)
		}
	}
	if _, err := io.WriteString(w.out, strings.Join(lines, "\n")); err != nil {
		return 0, err
	}
	return len(p), nil
}

// wrapMessage breaks a line into several. The added lines have the indentation of the first line,
// and two more spaces if the first line is not indented or is an item of a list.
//
// kvd's messages separate a cause from its remedies by semicolons. Each such clause starts a new line,
// so that most of the commands in remedies stay on one line and can be pasted.
func wrapMessage(line string, width int) string {
	message := strings.TrimLeft(line, " ")
	firstIndent := line[:len(line)-len(message)]
	indent := firstIndent
	if indent == "" || strings.HasPrefix(message, "- ") {
		indent += "  "
	}
	var lines []string
	for _, clause := range strings.SplitAfter(message, "; ") {
		lines = append(lines, wrapClause(strings.TrimSpace(clause), max(width-len(indent), minTextWidth))...)
	}
	trailingSpace := line[len(strings.TrimRight(line, " ")):] // of a prompt
	return firstIndent + strings.Join(lines, "\n"+indent) + trailingSpace
}

// wrapClause returns the lines of a clause. If a long command follows a colon, each of its flags gets a
// line, and the lines end in backslashes. Otherwise, a user who pastes the command would run only its first
// line, and could for example create a token that lacks a grant.
func wrapClause(clause string, width int) []string {
	introduction, arguments, found := strings.Cut(clause, ": kvctl ")
	if !found || len(clause) <= width {
		return wrapWords(clause, width)
	}
	command := "kvctl " + arguments
	if len(command) > width {
		command = strings.ReplaceAll(command, " --", " \\\n  --")
	}
	return append(wrapWords(introduction+":", width), strings.Split(command, "\n")...)
}

// wrapWords returns the lines of s, wrapped between words where possible. It keeps the line breaks of s,
// which text.WrapSoft alone would remove.
func wrapWords(s string, width int) []string {
	var lines []string
	for line := range strings.SplitSeq(s, "\n") {
		for part := range strings.SplitSeq(text.WrapSoft(line, width), "\n") {
			lines = append(lines, strings.TrimRight(part, " "))
		}
	}
	return lines
}
