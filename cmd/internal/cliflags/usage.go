package cliflags

import (
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/base/buildinfo"
)

// UsageError marks an error caused by invalid user input.
type UsageError struct{ error }

// Unwrap returns the error that u marks.
func (u UsageError) Unwrap() error { return u.error }

// Usagef is like fmt.Errorf, but returns a [UsageError].
func Usagef(format string, args ...any) error { return UsageError{fmt.Errorf(format, args...)} }

// FlagError converts a flag parsing error to a usage error.
func FlagError(cmd *cobra.Command, err error) error {
	if args := cmd.Flags().Args(); cmd.HasSubCommands() && len(args) > 0 {
		return UnknownCommand(cmd, args) // the flag may suit the command that was meant
	}
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		return Usagef("--%s %s: %w", invalid.GetFlag().Name, invalid.GetValue(), ValueError(err))
	}
	return Usagef("%w; see %s --help", err, cmd.CommandPath())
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

// UnknownCommand checks the arguments of a command with subcommands, which has some only if they name
// none of those. Its error suggests what the user may have meant.
func UnknownCommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	if similar := suggestions(cmd, args[0]); len(similar) > 0 {
		return Usagef("unknown command %q; did you mean %s?", args[0], strings.Join(similar, " or "))
	}
	return Usagef("unknown command %q; see %s --help", args[0], cmd.CommandPath())
}

// suggestions returns the paths of cmd's subcommands that resemble name, and then of the program's
// other commands that have that name.
func suggestions(cmd *cobra.Command, name string) (paths []string) {
	// Swapped letters take two edits, but those turn any name of two letters into any other.
	cmd.SuggestionsMinimumDistance = min(2, len(name)-1)
	for _, similar := range slices.Compact(cmd.SuggestionsFor(name)) {
		paths = append(paths, cmd.CommandPath()+" "+similar)
	}
	return append(paths, pathsNamed(cmd.Root(), name)...)
}

func pathsNamed(parent *cobra.Command, name string) (paths []string) {
	for _, cmd := range parent.Commands() {
		if cmd.IsAvailableCommand() && cmd.Name() == name {
			paths = append(paths, cmd.CommandPath())
		}
		paths = append(paths, pathsNamed(cmd, name)...)
	}
	return paths
}

// RequireCommand is the RunE of a command that only groups others.
func RequireCommand(cmd *cobra.Command, _ []string) error {
	var names []string
	for _, sub := range cmd.Commands() {
		names = append(names, sub.Name())
	}
	return Usagef("expected a command: %s; see %s --help", strings.Join(names, ", "), cmd.CommandPath())
}

// Configure gives a program's root command the help, errors and version that all programs share.
// Both the command version and the flag --version call printVersion. Without a RunE, root prints its
// help.
func Configure(root *cobra.Command, printVersion func(*cobra.Command) error) {
	root.SilenceUsage = true
	root.SilenceErrors = true
	root.Args = UnknownCommand
	root.SetUsageFunc(Usage)
	root.SetFlagErrorFunc(FlagError)
	root.AddCommand(&cobra.Command{
		Use:   "version",
		Short: "Print version and build information",
		Args:  ExactArgs(),
		RunE:  func(cmd *cobra.Command, _ []string) error { return printVersion(cmd) },
	})
	wantsVersion := root.Flags().Bool("version", false, "print version and build information")
	run := root.RunE
	root.RunE = func(cmd *cobra.Command, args []string) error {
		switch {
		case *wantsVersion:
			return printVersion(cmd)
		case run == nil:
			return cmd.Help()
		}
		return run(cmd, args)
	}
}

// PrintVersion prints the lines with which each program's version begins.
func PrintVersion(cmd *cobra.Command) error {
	_, err := fmt.Fprintf(cmd.OutOrStdout(), "%s %s\ncommit %s\n%s %s/%s\n",
		cmd.Root().Name(), buildinfo.Version(), buildinfo.Commit(), runtime.Version(), runtime.GOOS, runtime.GOARCH)
	return err
}
