package terminal

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

var (
	visible = []string{"a", " ", "é", "日本", "\u00a0", "\uFFFD", ";"}
	hidden  = []string{"\x1b", "\r", "\x00", "\a", "\b", "\x7f", "\u009b", "\u202e", "\u2066", "\u2028", "\xff"}
)

func randomText(r *rand.Rand, parts ...string) string {
	text := "x"
	for range r.IntN(20) {
		text += parts[r.IntN(len(parts))]
	}
	return text
}

func TestEverythingThatPrintsEscapes(t *testing.T) {
	r := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	for range 1000 {
		text := randomText(r, visible...)
		require.Equal(t, text, Escape(text))

		text = randomText(r, append(hidden, visible...)...)
		original, err := strconv.Unquote(`"` + Escape(text) + `"`)
		require.NoError(t, err)
		require.Equal(t, text, original, "escaping loses nothing")

		var out strings.Builder
		w := &Writer{Width: r.IntN(2) * 20, out: &out}
		fmt.Fprintln(w, text)
		table := w.Table(Text("NAME"))
		table.Append(text)
		require.NoError(t, table.Flush())
		require.NoError(t, NewJSONEncoder(&out).Encode(text))
		for _, char := range hidden {
			require.NotContains(t, out.String(), char)
		}
	}
}

func TestJSONKeepsItsValues(t *testing.T) {
	const text = "a\u202e\U000e0041\x7f\né"
	var out bytes.Buffer
	require.NoError(t, NewJSONEncoder(&out).Encode(text))
	var decoded string
	require.NoError(t, json.Unmarshal(out.Bytes(), &decoded))
	require.Equal(t, text, decoded)
}

func TestMessageKeepsOnlyTheLineBreaksBetweenErrors(t *testing.T) {
	file := &fs.PathError{Op: "stat", Path: "a\x1b\r\nkvctl: done", Err: fs.ErrNotExist}
	const escaped = `stat a\x1b\r\nkvctl: done: file does not exist`
	for want, err := range map[string]error{
		escaped:                        file,
		"load: " + escaped:             fmt.Errorf("load: %w", file),
		"EOF: " + escaped:              fmt.Errorf("%w: %v", errors.New("EOF"), file),
		"failed:\n" + escaped + "\nor": fmt.Errorf("failed:\n%w\nor", file),
		"x: a\n" + escaped + "\na; y":  fmt.Errorf("x: %w; y", errors.Join(errors.New("a"), file, errors.New("a"))),
		"log:\na\n\nb\\r":              fmt.Errorf("log:\n%w", Lines("a\n\nb\r")),
	} {
		require.Equal(t, want, Message(err))
	}
}

func TestArgumentsAndCellsCannotStartALine(t *testing.T) {
	r := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	for range 200 {
		text := randomText(r, append(visible, "\n", "\r\n")...)
		for _, arg := range []any{text, errors.New(text), []string{text}, bytes.NewBufferString(text), Multiline{text}} {
			var out strings.Builder
			w := NewWriter(&out)
			_, _ = Fprintf(w, "a\n%-5s %v\n", arg, arg)
			_, _ = Fprintln(w, "b", arg)
			table := w.Table(Text("NAME"))
			table.Append(arg)
			require.NoError(t, table.Flush())
			require.Equal(t, 5, strings.Count(out.String(), "\n"), out.String())
		}
	}
}

func TestFprintfKeepsFormatsAndIntendedLines(t *testing.T) {
	var out strings.Builder
	joined := errors.Join(errors.New("c"), errors.New("d"))
	_, _ = Fprintf(&out, "%-3s|%03d|%.1f|%q|%s|%v|%v", "a", 7, 1.25, "\n", Multiline{"a", "b"}, joined, nil)
	require.Equal(t, "a  |007|1.2|\"\\n\"|a\nb|c\nd|<nil>", out.String())
}
