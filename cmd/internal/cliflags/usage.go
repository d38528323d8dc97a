package cliflags

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// UsageError marks an error caused by invalid user input.
type UsageError struct{ error }

// Unwrap returns the error that u marks.
func (u UsageError) Unwrap() error { return u.error }

// Usagef is like fmt.Errorf, but returns a [UsageError].
func Usagef(format string, args ...any) error { return UsageError{fmt.Errorf(format, args...)} }

// FlagError converts a flag parsing error to a usage error.
func FlagError(_ *cobra.Command, err error) error {
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		return Usagef("--%s %s: %w", invalid.GetFlag().Name, invalid.GetValue(), ValueError(err))
	}
	return UsageError{err}
}

// ExactArgs is like cobra.ExactArgs, but returns a usage error that names the arguments.
func ExactArgs(names ...string) cobra.PositionalArgs {
	return func(_ *cobra.Command, args []string) error {
		switch {
		case len(args) == len(names):
			return nil
		case len(names) == 0:
			return Usagef("unexpected argument %q", args[0])
		}
		return Usagef("wrong number of arguments (%d): expected %s", len(args), strings.Join(names, " "))
	}
}

// RootArgs checks the arguments of a root command, which has some only if they name no subcommand.
func RootArgs(root *cobra.Command, args []string) error {
	if len(args) > 0 {
		return Usagef("unknown command %q; see %s --help", args[0], root.Name())
	}
	return nil
}
