package cliflags

import (
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/base/parse"
)

// UseParsers makes the flags of root and its subcommands read their values with package parse, whose syntax
// differs from pflag's. For example, pflag reads only the first line of a list, and has no days.
//
// A flag's type selects its parser, so a new flag needs nothing but its definition. A string is a path if
// [isPath] says so of its name.
//
// UseParsers also makes each command fill its flags from the variables that they override, before it runs. Call
// it once root has all of its subcommands.
func UseParsers(root *cobra.Command) {
	for commands := []*cobra.Command{root}; len(commands) > 0; commands = commands[1:] {
		cmd := commands[0]
		useParsers(cmd.Flags())
		useParsers(cmd.PersistentFlags())
		commands = append(commands, cmd.Commands()...)
	}
	prepare := root.PersistentPreRunE
	root.PersistentPreRunE = func(cmd *cobra.Command, args []string) error {
		if err := loadVariables(cmd.Flags()); err != nil || prepare == nil {
			return err
		}
		return prepare(cmd, args)
	}
}

// useParsers replaces the parsers of the flags in fs. A second call changes nothing.
func useParsers(fs *pflag.FlagSet) {
	fs.VisitAll(func(f *pflag.Flag) {
		switch f.Value.(type) {
		case *scalarValue, *listValue:
			return
		}
		kind := f.Value.Type()
		slice, isSlice := f.Value.(pflag.SliceValue)
		switch {
		case isSlice && kind != "stringArray": // whose entries are taken as they are
			f.Value = &listValue{Value: f.Value, slice: slice, name: f.Name}
		case kind == "bool":
			f.Value = &scalarValue{f.Value, canonicalBool}
		case kind == "duration":
			f.Value = &scalarValue{f.Value, canonicalDuration}
		case integerType.MatchString(kind):
			f.Value = &scalarValue{f.Value, canonicalInteger}
		case kind == "string" && isPath(f.Name):
			f.Value = &scalarValue{f.Value, parse.Path}
		default:
			return
		}
		// The help omits a default of zero, but pflag recognizes these two only in its own types.
		if f.DefValue == "0s" || f.DefValue == "[]" {
			f.DefValue = ""
		}
	})
}

var (
	integerType = regexp.MustCompile(`^u?int\d*$`)
	pathSuffix  = regexp.MustCompile(`(^|-)(file|dir|ca|cert|key|credentials)$`)
	// leadingZeros matches an integer such as 010, which pflag would read as octal.
	leadingZeros = regexp.MustCompile(`^(-?)0+(\d+)$`)
)

// isPath reports whether the named flag takes the path of a local file or directory.
func isPath(flag string) bool {
	return pathSuffix.MatchString(flag) || flag == "config" || flag == "into"
}

func canonicalBool(text string) (string, error) {
	on, err := parse.Bool(text)
	return strconv.FormatBool(on), err
}

func canonicalDuration(text string) (string, error) {
	d, err := parse.Duration(text)
	return d.String(), err
}

func canonicalInteger(text string) (string, error) {
	return leadingZeros.ReplaceAllString(strings.TrimSpace(text), "$1$2"), nil
}

// A scalarValue translates what the user wrote into the syntax of the value that it wraps.
type scalarValue struct {
	pflag.Value
	canonical func(text string) (string, error)
}

func (v *scalarValue) Set(text string) error {
	text, err := v.canonical(text)
	if err != nil {
		return err
	}
	return v.Value.Set(text)
}

// A listValue splits what the user wrote into the entries of the slice that it wraps.
type listValue struct {
	pflag.Value
	slice   pflag.SliceValue
	name    string
	changed bool // the default has been replaced
}

// hasSpaces reports whether the entries may contain spaces, which then do not separate them.
func (v *listValue) hasSpaces() bool { return isPath(v.name) || v.name == "store" }

func (v *listValue) Set(text string) error {
	split := parse.Words
	if v.hasSpaces() {
		split = parse.List
	}
	entries, err := split(text)
	if err != nil {
		return err
	}
	if isPath(v.name) {
		for i := range entries {
			if entries[i], err = parse.Path(entries[i]); err != nil {
				return err
			}
		}
	}
	if v.changed {
		entries = slices.Concat(v.slice.GetSlice(), entries)
	}
	v.changed = true
	return v.slice.Replace(entries)
}

// JoinList returns the text that gives a list flag the given entries. It reports false if f takes only one value.
func JoinList(f *pflag.Flag, entries []string) (string, bool) {
	list, isList := f.Value.(*listValue)
	if _, isAddresses := f.Value.(*addresses); !isList && !isAddresses {
		return "", false
	}
	if isList && list.hasSpaces() {
		entries = slices.Clone(entries)
		for i, entry := range entries {
			entries[i] = `"` + strings.ReplaceAll(entry, `"`, `""`) + `"` // so that its commas do not split it
		}
	}
	return strings.Join(entries, ","), true
}
