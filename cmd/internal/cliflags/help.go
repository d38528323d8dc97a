package cliflags

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

const (
	groupAnnotation  = "group"
	tuningAnnotation = "tuning"
	helpWidth        = 100
)

// Group calls define(), which adds flags to fs. The help lists those flags under the given title.
func Group(fs *pflag.FlagSet, title string, define func()) {
	annotate(fs, groupAnnotation, title, define)
}

// TuningGroup is like Group for flags that few users need. Only the reference lists them.
func TuningGroup(fs *pflag.FlagSet, title string, define func()) {
	annotate(fs, tuningAnnotation, title, func() { Group(fs, title, define) })
}

// annotate sets an annotation on the flags that define adds to fs.
func annotate(fs *pflag.FlagSet, key, value string, define func()) {
	existing := map[*pflag.Flag]bool{}
	fs.VisitAll(func(f *pflag.Flag) { existing[f] = true })
	define()
	fs.VisitAll(func(f *pflag.Flag) {
		if !existing[f] {
			_ = fs.SetAnnotation(f.Name, key, []string{value}) // cannot fail, because the flag exists
		}
	})
}

// Usage prints the usage of cmd with its flags grouped. Pass it to cobra.Command.SetUsageFunc.
func Usage(cmd *cobra.Command) error {
	common := &pflag.FlagSet{}
	tuning := false
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if f.Annotations[tuningAnnotation] != nil {
			tuning = true
		} else {
			common.AddFlag(f)
		}
	})
	text := usage(cmd, common)
	if tuning {
		text += fmt.Sprintf("\nSee docs/reference/%s.md for the tuning flags.\n", cmd.Root().Name())
	}
	if cmd.HasAvailableInheritedFlags() {
		text += fmt.Sprintf("\nRun \"%s --help\" for the global flags.\n", cmd.Root().Name())
	}
	_, err := fmt.Fprint(cmd.OutOrStderr(), text)
	return err
}

func usage(cmd *cobra.Command, flags *pflag.FlagSet) string {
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
	return b.String() + groupedFlags(flags)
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
		fmt.Fprintf(&b, "\n%s %s\n\n```text\n%s\n\n%s```\n", heading, cmd.CommandPath(), cmp.Or(cmd.Long, cmd.Short), usage(cmd, cmd.LocalFlags()))
		for _, sub := range cmd.Commands() {
			write(sub, heading+"#")
		}
	}
	write(root, "#")
	return b.String()
}
