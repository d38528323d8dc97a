package cliflags

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

const (
	groupAnnotation = "group"
	helpWidth       = 100
)

// Group calls define(), which adds flags to fs. The help lists those flags under the given title.
func Group(fs *pflag.FlagSet, title string, define func()) {
	existing := map[*pflag.Flag]bool{}
	fs.VisitAll(func(f *pflag.Flag) { existing[f] = true })
	define()
	fs.VisitAll(func(f *pflag.Flag) {
		if !existing[f] {
			_ = fs.SetAnnotation(f.Name, groupAnnotation, []string{title}) // cannot fail, because the flag exists
		}
	})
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
		fmt.Fprintf(&b, "Usage:\n  %s COMMAND [flags]\n\nCommands:\n", cmd.CommandPath())
		for _, sub := range cmd.Commands() {
			if sub.IsAvailableCommand() {
				fmt.Fprintf(&b, "  %-*s  %s\n", sub.NamePadding(), sub.Name(), sub.Short)
			}
		}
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

// groupedFlags formats the flags in fs, with groups in order of first appearance.
func groupedFlags(fs *pflag.FlagSet) string {
	var titles []string
	groups := map[string]*pflag.FlagSet{}
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Name == "help" {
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

// Reference returns the help of root and all its subcommands as a Markdown document.
func Reference(root *cobra.Command) string {
	var b strings.Builder
	b.WriteString("<!-- Generated from the command definitions by \"make generate\". Do not edit. -->\n")
	var write func(cmd *cobra.Command, heading string)
	write = func(cmd *cobra.Command, heading string) {
		fmt.Fprintf(&b, "\n%s %s\n\n```text\n%s\n\n%s```\n", heading, cmd.CommandPath(), cmp.Or(cmd.Long, cmd.Short), usage(cmd))
		for _, sub := range cmd.Commands() {
			write(sub, heading+"#")
		}
	}
	write(root, "#")
	return b.String()
}
