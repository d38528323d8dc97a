package cliflags

import (
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
)

func TestGroupCommands(t *testing.T) {
	command := func(name string) *cobra.Command {
		return &cobra.Command{Use: name, Short: "Do " + name, Run: func(*cobra.Command, []string) {}}
	}
	root := command("root")
	GroupCommands(root, "Write", command("put"))
	GroupCommands(root, "Read", command("get"))
	root.AddCommand(command("about"))
	require.Regexp(t, `^\nWrite:\n +put .*\n\nRead:\n +get .*\n\nOther commands:\n +about .*\n$`, groupedCommands(root))
}
