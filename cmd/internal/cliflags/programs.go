package cliflags

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/base/shellword"
)

// A Program is what kvd and kvctl know about each other, so that either can name the right one.
type Program struct {
	Name     string
	Commands []string // sorted, with their aliases
}

// A test in each program compares its entry with the result of [Describe].
var (
	KvdProgram = Program{
		Name:     "kvd",
		Commands: []string{"clean", "dev", "mount", "recover", "start", "status", "umount", "unmount", "version"},
	}
	KvctlProgram = Program{
		Name: "kvctl",
		Commands: []string{
			"add", "apply", "backup", "bench", "cert", "cluster", "cp", "decommission", "del", "diff", "doctor",
			"drain", "dump", "evict", "flush", "get", "grant", "jobs", "load", "lock", "ls",
			"mv", "namespace", "ns", "put", "resolve", "restore", "revisions",
			"stat", "status", "tag", "token", "version", "wait", "warm",
		},
	}
)

// Describe returns the Program that has the given root command.
func Describe(root *cobra.Command) Program {
	p := Program{Name: root.Name()}
	for _, cmd := range root.Commands() {
		if !cmd.Hidden {
			p.Commands = append(p.Commands, cmd.Name())
			p.Commands = append(p.Commands, cmd.Aliases...)
		}
	}
	slices.Sort(p.Commands)
	return p
}

// CheckProgram returns an error if args name a command that root lacks and other has. Call it before
// executing root, which would complain about that command's flags instead.
func CheckProgram(root *cobra.Command, other Program, args []string) error {
	if found, _, _ := root.Find(args); found != root {
		return nil
	}
	own := Describe(root)
	previous := ""
	for _, arg := range args {
		switch {
		case arg == "help", strings.HasPrefix(arg, "-"), takesValue(root, previous):
		case slices.Contains(other.Commands, arg) && !slices.Contains(own.Commands, arg):
			return fmt.Errorf("%s is a command of %s; run: %s", arg, other.Name, other.commandLine(args))
		case strings.HasPrefix(previous, "-"): // arg may be the value of one of the other program's flags
		default:
			return nil
		}
		previous = arg
	}
	return nil
}

// takesValue reports whether arg is a flag of root whose value is the next argument.
func takesValue(root *cobra.Command, arg string) (takes bool) {
	root.PersistentFlags().VisitAll(func(f *pflag.Flag) {
		if arg == "--"+f.Name || (f.Shorthand != "" && arg == "-"+f.Shorthand) {
			takes = f.NoOptDefVal == ""
		}
	})
	return takes
}

func (p Program) commandLine(args []string) string {
	words := []string{p.Name}
	for _, arg := range args {
		words = append(words, shellword.Quote(arg))
	}
	return strings.Join(words, " ")
}
