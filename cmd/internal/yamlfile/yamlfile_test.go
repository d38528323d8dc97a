package yamlfile

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/parse"
	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

// flatten returns the scalars in a file by their paths, such as "a.b".
func flatten(content string) (map[string]string, error) {
	root, err := Read("f", strings.NewReader(content))
	if err != nil {
		return nil, err
	}
	scalars := map[string]string{}
	var visit func(path string, v Value) error
	visit = func(path string, v Value) error {
		if text, err := v.Text(path); err == nil {
			scalars[path[1:]] = text
			return nil
		}
		fields, err := v.Fields(path)
		for i := 0; i < len(fields) && err == nil; i++ {
			err = visit(path+"."+fields[i].Name, fields[i].Value)
		}
		return err
	}
	return scalars, visit("", root)
}

func TestReads(t *testing.T) {
	for content, want := range map[string]map[string]string{
		"# nothing\n":                       {},
		"---\n---\na: 010\n---\n# end":      {"a": "010"},
		"a: null\nb: ~\nc:\nd: 'null'":      {"d": "null"},
		"a: |\n  text\n":                    {"a": "text"},
		"a: &x 1\nb: *x":                    {"a": "1", "b": "1"},
		"a: {b: 1, <<: {b: 2, c: 2}}":       {"a.b": "1", "a.c": "2"},
		"<<: [{a: 1}, {a: 2, b: 2}]":        {"a": "1", "b": "2"},
		"\uFEFFa: 1\r\nb: 2\r\n\r\n":        {"a": "1", "b": "2"},
		"\xff\xfea\x00:\x00 \x001\x00 \x00": {"a": "1"},
	} {
		got, err := flatten(content)
		require.NoError(t, err, "%q", content)
		require.Equal(t, want, got, "%q", content)
	}
}

func TestRefuses(t *testing.T) {
	laughs := "a0: &a0 [x, x]\n"
	for i := range 30 {
		laughs += fmt.Sprintf("a%d: &a%[1]d [*a%d, *a%[2]d]\n", i+1, i)
	}
	for content, want := range map[string]string{
		"a: 1\n---\nb: 2\n":                      "f:3: the file contains more than one document",
		"a: 1\n---\n---\nb: 2\n":                 "f:4: the file contains more than one document",
		"a: 1\n---\nb: [\n":                      "f: yaml: line 3",
		"a:\n\tb: 1\n":                           "indented with spaces",
		"a: f\xfcr\n":                            "UTF-8",
		"a: !env HOME\n":                         `f:1: the tag "!env" is not supported`,
		"a: &a {b: *a}\n":                        "nested more than 32 deep",
		laughs:                                   "aliases expand the file",
		strings.Repeat("a: 1\n", 3000):           `f:2: "a" is already set on line 1`,
		strings.Repeat("#", parse.MaxFileSize+1): "f is larger than the limit",
	} {
		_, err := flatten(content)
		require.ErrorContains(t, err, want, parse.Quote(content))
		require.Less(t, len(err.Error()), 200)
	}
}
