// Package yamlfile reads the YAML files that people write for kvd's programs.
//
// It returns scalars as text, so that package parse gives them the meaning that they have in a flag. It
// also walks the mappings itself, because the library's decoder compares every key with every other, and
// reports each pair of equal keys.
package yamlfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/internal/base/parse"
)

// maxDepth limits the nesting of values. It also ends an alias that refers to its own parent.
const maxDepth = 32

// A Value is a scalar, a list or a mapping in a file. Its errors begin with the file's name and a line.
type Value struct {
	file string
	node *yaml.Node // never an alias
}

// Read returns the value of the only document in r, which is null if there is none. The name is for errors.
func Read(name string, r io.Reader) (Value, error) {
	content, err := parse.ReadAll(name, r)
	if err != nil {
		return Value{}, err
	}
	root := Value{file: name, node: &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!null", Line: 1}}
	decoder := yaml.NewDecoder(bytes.NewReader(content))
	for {
		var document yaml.Node
		if err := decoder.Decode(&document); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return Value{}, fmt.Errorf("%s: %w; expected YAML in UTF-8, indented with spaces", name, err)
		}
		// A separator at the start or the end of a file may make an empty document, which loses nothing.
		if next := root.child(document.Content[0]); !next.IsNull() {
			if !root.IsNull() {
				return Value{}, next.Errorf("the file contains more than one document; merge them, and remove the ---")
			}
			root = next
		}
	}
	// A value takes at least one byte of the file, so only aliases can exhaust twice the limit on files.
	budget := 2 * parse.MaxFileSize
	return root, root.check(0, &budget)
}

// check fails if v has a tag that would be ignored, or if it is too deep or too large once its aliases are
// expanded. It subtracts the expanded size from budget.
func (v Value) check(depth int, budget *int) error {
	*budget -= 1 + len(v.node.Value)
	switch {
	case depth > maxDepth:
		return v.Errorf("values are nested more than %d deep", maxDepth)
	case *budget < 0:
		return v.Errorf("aliases expand the file to more than %d MiB", 2*parse.MaxFileSize>>20)
	case !strings.HasPrefix(v.node.Tag, "!!") || v.node.Tag == "!!binary":
		return v.Errorf("the tag %s is not supported; write the value itself", parse.Quote(v.node.Tag))
	}
	for _, node := range v.node.Content {
		if err := v.child(node).check(depth+1, budget); err != nil {
			return err
		}
	}
	return nil
}

func (v Value) child(node *yaml.Node) Value {
	if node.Kind == yaml.AliasNode {
		node = node.Alias
	}
	return Value{file: v.file, node: node}
}

// Errorf is like [fmt.Errorf], and adds the position of v.
func (v Value) Errorf(format string, args ...any) error {
	return fmt.Errorf("%s:%d: %w", v.file, v.node.Line, fmt.Errorf(format, args...))
}

// Line returns the line on which v begins.
func (v Value) Line() int { return v.node.Line }

// IsNull reports whether v is null, ~ or nothing at all.
func (v Value) IsNull() bool { return v.node.Tag == "!!null" }

// IsList reports whether v is a list.
func (v Value) IsList() bool { return v.node.Kind == yaml.SequenceNode }

// Text returns a scalar as it was written, without the line break that ends a block scalar. The name is for errors.
func (v Value) Text(name string) (string, error) {
	if v.node.Kind != yaml.ScalarNode || v.IsNull() {
		return "", v.Errorf("%s: expected a scalar", name)
	}
	return strings.TrimRight(v.node.Value, "\n"), nil
}

// List returns the items of a list. Null is the empty list. The name is for errors.
func (v Value) List(name string) ([]Value, error) {
	if !v.IsList() && !v.IsNull() {
		return nil, v.Errorf("%s: expected a list", name)
	}
	items := make([]Value, len(v.node.Content))
	for i, node := range v.node.Content {
		items[i] = v.child(node)
	}
	return items, nil
}

// A Field is an entry of a mapping.
type Field struct {
	Name       string
	Key, Value Value
}

// Fields returns the entries of a mapping, followed by those that it merges with "<<". Null is the empty
// mapping. The name is for errors.
func (v Value) Fields(name string) ([]Field, error) {
	if v.node.Kind != yaml.MappingNode && !v.IsNull() {
		return nil, v.Errorf("%s: expected a mapping of names to values", name)
	}
	var fields []Field
	var merged []Value
	lines := map[string]int{} // by name
	for i := 0; i < len(v.node.Content); i += 2 {
		f := Field{Key: v.child(v.node.Content[i]), Value: v.child(v.node.Content[i+1])}
		var err error
		if f.Name, err = f.Key.Text("a name in " + name); err != nil {
			return nil, err
		}
		if line, repeated := lines[f.Name]; repeated {
			return nil, f.Key.Errorf("%s is already set on line %d", parse.Quote(f.Name), line)
		}
		lines[f.Name] = f.Key.Line()
		switch {
		case f.Key.node.Tag != "!!merge":
			fields = append(fields, f)
		case f.Value.IsList():
			merged, _ = f.Value.List(name) // cannot fail for a list
		default:
			merged = []Value{f.Value}
		}
	}
	for _, mapping := range merged {
		defaults, err := mapping.Fields(name)
		if err != nil {
			return nil, err
		}
		for _, f := range defaults {
			if _, overridden := lines[f.Name]; !overridden {
				lines[f.Name] = f.Key.Line()
				fields = append(fields, f)
			}
		}
	}
	return fields, nil
}

// Parse reads the value of a field with one of the parsers of package parse.
func Parse[T any](f Field, parser func(string) (T, error)) (value T, err error) {
	text, err := f.Value.Text(f.Name)
	if err != nil {
		return value, err
	}
	if value, err = parser(text); err != nil {
		return value, f.Value.Errorf("%s: %s: %w", f.Name, parse.Quote(text), err)
	}
	return value, nil
}
