package terminal

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func TestWriter(t *testing.T) {
	const width = 20
	for name, tt := range map[string]struct{ text, want string }{
		"line that fits": {text: "a;  b\n\n", want: "a;  b\n\n"},
		"words":          {text: "one two three four five\n", want: "one two three four\n  five\n"},
		"indented":       {text: "    one two three four\n", want: "    one two three\n    four\n"},
		"list item":      {text: "  - one two three four\n", want: "  - one two three\n    four\n"},
		"remedy":         {text: "failed; run kvctl flush\n", want: "failed;\n  run kvctl flush\n"},
		"long command": {
			text: "ask for: kvctl x --grant a --grant b\n",
			want: "ask for:\n  kvctl x \\\n    --grant a \\\n    --grant b\n",
		},
		"prompt": {text: "drop all of the keys? [y/N] ", want: "drop all of the\n  keys? [y/N] "},
	} {
		t.Run(name, func(t *testing.T) {
			var pipe, terminal strings.Builder
			fmt.Fprint(NewWriter(&pipe), tt.text)
			require.Equal(t, tt.text, pipe.String())

			n, err := fmt.Fprint(&Writer{Width: width, out: &terminal}, tt.text)
			require.NoError(t, err)
			require.Equal(t, len(tt.text), n)
			require.Equal(t, tt.want, terminal.String())
		})
	}
}

func TestTable(t *testing.T) {
	for name, tt := range map[string]struct {
		writer Writer
		want   string
	}{
		"pipe": {want: `
ID  HOST                 NOTE
 1  a-very-long-name.eu  one
                         two
10  b
`},
		"terminal": {writer: Writer{Width: 22}, want: `
ID  HOST          NOTE
 1  a-very-long-  one
    name.eu       two
10  b
`},
		"wide": {writer: Writer{Width: 22, Wide: true}, want: `
ID  HOST                 ZONE  NOTE
 1  a-very-long-name.eu  east  one
                               two
10  b
`},
	} {
		t.Run(name, func(t *testing.T) {
			var out strings.Builder
			tt.writer.out = &out
			table := tt.writer.Table(Number("ID"), Text("HOST"), Word("ZONE").Wide(), Word("RACK").If(false), Text("NOTE"))
			table.Append(1, "a-very-long-name.eu", "east", "r1", Multiline{"one", "two"})
			table.Append(10, "b")
			require.NoError(t, table.Flush())
			require.Equal(t, tt.want, "\n"+out.String())
		})
	}
}

func TestTablePrintsItsHeaderOnce(t *testing.T) {
	var out strings.Builder
	table := NewWriter(&out).Table(Text("KEY"))
	for _, key := range []string{"a", "b"} {
		table.Append(key)
		require.NoError(t, table.Flush())
	}
	require.NoError(t, table.Flush())
	require.Equal(t, "KEY\na\nb\n", out.String())
}
