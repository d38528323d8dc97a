package filesystem

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/client"
)

func TestMarkerStages(t *testing.T) {
	// Files whose names are in upper case are small.
	for written, want := range map[string]string{
		"a":                                "a",
		"a b c done empty/":                "a b c empty/ | done",
		"a b DONE c d log":                 "a b c d | DONE | log",
		"CONFIG a A B C D E":               "CONFIG a A | B | C | D | E",
		"data/a data/b data/c meta/v1":     "data/a data/b | data/c | meta/v1",
		"1/a 1/b 1/ok 2/a 2/b 2/ok latest": "1/a 1/b 2/a 2/b | 1/ok 2/ok | latest",
	} {
		var items []client.Item
		for name := range strings.FieldsSeq(written) {
			item := client.Item{Key: []byte("run/" + name), Size: 1}
			if name != strings.ToUpper(name) {
				item.Size = 1000
			}
			items = append(items, item)
		}
		var got []string
		for _, stage := range markerStages("run/", items) {
			for _, item := range stage {
				got = append(got, strings.TrimPrefix(string(item.Key), "run/"))
			}
			got = append(got, "|")
		}
		require.Equal(t, want+" |", strings.Join(got, " "))
	}
}
