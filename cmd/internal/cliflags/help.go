package cliflags

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

const (
	groupAnnotation = "group"
	helpWidth       = 80
)

// Group calls define(), which adds flags to fs. The help lists those flags under the given title.
func Group(fs *pflag.FlagSet, title string, define func()) {
	for _, f := range added(fs, define) {
		_ = fs.SetAnnotation(f.Name, groupAnnotation, []string{title}) // the flag exists
	}
}

// Hidden is like Group for flags that only tests and unusual hardware need. Neither the help nor the
// reference lists them.
func Hidden(fs *pflag.FlagSet, define func()) {
	for _, f := range added(fs, define) {
		f.Hidden = true
	}
}

// added calls define and returns the flags that it adds to fs.
func added(fs *pflag.FlagSet, define func()) []*pflag.Flag {
	existing := map[*pflag.Flag]bool{}
	fs.VisitAll(func(f *pflag.Flag) { existing[f] = true })
	define()
	var flags []*pflag.Flag
	fs.VisitAll(func(f *pflag.Flag) {
		if !existing[f] {
			flags = append(flags, f)
		}
	})
	return flags
}

// GroupCommands adds commands to parent. The help lists them under the given title.
func GroupCommands(parent *cobra.Command, title string, commands ...*cobra.Command) {
	parent.AddGroup(&cobra.Group{ID: title, Title: title})
	for _, c := range commands {
		c.GroupID = title
	}
	parent.AddCommand(commands...)
}

// Usage prints the usage of cmd with its flags grouped. Pass it to cobra.Command.SetUsageFunc.
func Usage(cmd *cobra.Command) error {
	text := usage(cmd)
	if cmd.HasAvailableInheritedFlags() {
		text += fmt.Sprintf("\nRun \"%s --help\" for the global flags.\n", cmd.Root().Name())
	}
	_, err := fmt.Fprint(cmd.OutOrStderr(), text)
	return err
}

func usage(cmd *cobra.Command) string {
	var b strings.Builder
	if cmd.HasAvailableSubCommands() {
		fmt.Fprintf(&b, "Usage:\n  %s COMMAND [flags]\n%s", cmd.CommandPath(), groupedCommands(cmd))
	} else {
		fmt.Fprintf(&b, "Usage:\n  %s\n", cmd.UseLine())
	}
	if len(cmd.Aliases) > 0 {
		fmt.Fprintf(&b, "\nAliases:\n  %s\n", cmd.NameAndAliases())
	}
	if cmd.HasExample() {
		fmt.Fprintf(&b, "\nExamples:\n%s\n", cmd.Example)
	}
	return b.String() + groupedFlags(cmd.LocalFlags())
}

// groupedCommands formats the subcommands of cmd. Those without a group come last.
func groupedCommands(cmd *cobra.Command) string {
	rest := &cobra.Group{Title: "Commands"}
	if len(cmd.Groups()) > 0 {
		rest.Title = "Other commands"
	}
	var b strings.Builder
	for _, group := range append(slices.Clone(cmd.Groups()), rest) {
		var lines strings.Builder
		for _, sub := range cmd.Commands() {
			if sub.IsAvailableCommand() && sub.GroupID == group.ID {
				fmt.Fprintf(&lines, "  %-*s  %s\n", sub.NamePadding(), sub.Name(), sub.Short)
			}
		}
		if lines.Len() > 0 {
			fmt.Fprintf(&b, "\n%s:\n%s", group.Title, &lines)
		}
	}
	return b.String()
}

// groupedFlags formats the flags in fs, with groups in order of first appearance.
func groupedFlags(fs *pflag.FlagSet) string {
	var titles []string
	groups := map[string]*pflag.FlagSet{}
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Name == "help" || f.Hidden {
			return
		}
		title := "Flags"
		if group := f.Annotations[groupAnnotation]; group != nil {
			title = group[0] + " flags"
		}
		if groups[title] == nil {
			titles = append(titles, title)
			groups[title] = &pflag.FlagSet{}
		}
		groups[title].AddFlag(f)
	})
	var b strings.Builder
	for _, title := range titles {
		fmt.Fprintf(&b, "\n%s:\n%s", title, groups[title].FlagUsagesWrapped(helpWidth))
	}
	return b.String()
}

// Reference returns the help of root and all its visible subcommands as a Markdown document.
func Reference(root *cobra.Command) string {
	var b strings.Builder
	b.WriteString("<!-- Generated from the command definitions by \"make generate\". Do not edit. -->\n")
	var write func(cmd *cobra.Command, heading string)
	write = func(cmd *cobra.Command, heading string) {
		fmt.Fprintf(&b, "\n%s %s\n\n```text\n%s\n\n%s```\n",
			heading, cmd.CommandPath(), cmp.Or(cmd.Long, cmd.Short), usage(cmd))
		for _, sub := range cmd.Commands() {
			if !sub.Hidden {
				write(sub, heading+"#")
			}
		}
	}
	write(root, "#")
	return b.String()
}
