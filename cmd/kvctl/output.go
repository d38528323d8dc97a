package main

import (
	"encoding/base64"
	"io"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/dustin/go-humanize/english"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
)

// errWriter records the first write error, so that commands need not check each write.
type errWriter struct {
	io.Writer
	err error
}

func (w *errWriter) Write(b []byte) (int, error) {
	n, err := w.Writer.Write(b)
	if w.err == nil {
		w.err = err
	}
	return n, err
}

// Unwrap lets package terminal find the terminal behind w.
func (w *errWriter) Unwrap() io.Writer { return w.Writer }

// textOut returns the standard output for messages and tables, which it fits to the terminal. Their write
// errors need no check, because execute reports them. Values, tokens and JSON must bypass it.
func (s *settings) textOut(cmd *cobra.Command) *terminal.Writer {
	out := terminal.NewWriter(cmd.OutOrStdout())
	out.Wide = s.output == "wide"
	return out
}

func printJSON(w io.Writer, v any) error {
	e := terminal.NewJSONEncoder(w)
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// printResult prints v as JSON if -o json is set. Otherwise it prints a line built from format and
// args.
func (s *settings) printResult(cmd *cobra.Command, v any, format string, args ...any) error {
	if s.output == "json" {
		return printJSON(cmd.OutOrStdout(), v)
	}
	_, err := terminal.Fprintf(s.textOut(cmd), format+"\n", args...)
	return err
}

// printableKey returns key as is if it is printable UTF-8, and quoted otherwise.
func printableKey(key []byte) string {
	s := string(key)
	if utf8.ValidString(s) && !strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return s
	}
	return strconv.Quote(s)
}

// keyJSON replaces invalid UTF-8 in key. For such keys, keyBase64 provides the exact bytes.
func keyJSON(key string) string { return strings.ToValidUTF8(key, "\uFFFD") }

func keyBase64(key []byte) string {
	if utf8.Valid(key) {
		return ""
	}
	return base64.StdEncoding.EncodeToString(key)
}

func valueJSON(key string, v kvd.Value) any {
	j := struct {
		Key       string `json:"key"`
		KeyBase64 string `json:"key_base64,omitempty"`
		Value     string `json:"value_base64"`
		Size      int    `json:"size"`
		Version   uint64 `json:"version"`
		Expires   string `json:"expires,omitempty"`
	}{keyJSON(key), keyBase64([]byte(key)), base64.StdEncoding.EncodeToString(v.Data), len(v.Data), v.Version, ""}
	if !v.Expires.IsZero() {
		j.Expires = v.Expires.Format(time.RFC3339Nano)
	}
	return j
}

func plural[N int | uint32 | uint64](n N, noun string) string {
	return english.Plural(int(n), noun, "")
}

func shortList(names []string) string {
	if len(names) > 3 {
		return strings.Join(names[:3], ", ") + ", ..."
	}
	return strings.Join(names, ", ")
}
