//go:build !linux

package main

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
)

// localCommands returns a command that explains why those of mounts and the local cache are missing.
func localCommands() []*cobra.Command {
	return []*cobra.Command{{
		Use:                "mount",
		Aliases:            []string{"unmount", "umount", "clean"},
		Hidden:             true,
		DisableFlagParsing: true,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return cliflags.Usagef("%s requires Linux", cmd.CalledAs())
		},
	}}
}

func printHost(_ context.Context, out io.Writer) error {
	_, err := fmt.Fprintln(out, "Mounts and local cache: none, since they require Linux")
	return err
}

func mountExitCode(error) (code int, ok bool) { return 0, false }
