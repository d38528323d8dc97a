//go:build linux

package main

import (
	"fmt"
	"io"
	"os"

	"github.com/spf13/cobra"
	"golang.org/x/time/rate"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/frontend/mount"
	"github.com/kvd-io/kvd/internal/frontend/mount/filesystem"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newUnmount() *cobra.Command {
	return &cobra.Command{
		Use:     "unmount DIRECTORY",
		Aliases: []string{"umount"},
		Short:   "Unmount a file system",
		Long: `Unmount DIRECTORY, once the bucket has every file that was written through it.
If a program is using the mount, the command fails and leaves the directory
mounted.

With a cluster, the command first waits for the mount's uploads. If an upload
fails, if they make no progress for two minutes, or if you press Ctrl-C, it
unmounts the directory and then fails, while the cluster keeps uploading. To
unmount without waiting, set ` + core.WaitForUploadsVariable + `=0.

If the cluster has lost writes under the URL of a writable mount, the command
also unmounts the directory and then fails. It does the same if it cannot find
out whether writes were lost, because the cluster does not answer or the mount
has stopped.`,
		Args: cliflags.ExactArgs("DIRECTORY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			waits, err := core.WaitsForUploads(os.Getenv)
			if err != nil {
				return cliflags.Usagef("%w", err)
			}
			point, err := mount.Find(args[0])
			if err != nil {
				return err
			}
			out := terminal.NewWriter(cmd.ErrOrStderr())
			reports := rate.Sometimes{Interval: flushReportInterval}
			return point.Unmount(cmd.Context(), mount.UnmountOptions{
				Wait:     waits,
				Progress: func(r filesystem.UploadReport) { reports.Do(func() { printUploads(out, r) }) },
			})
		},
	}
}

func printUploads(out io.Writer, r filesystem.UploadReport) {
	text := "waiting for uploads to the bucket"
	if r.Changes > 0 {
		text += ": " + backlogText(kvd.Backlog{Changes: r.Changes, Bytes: r.Bytes}) + " left"
	}
	if r.Error != "" {
		text += "; " + r.Error
	}
	fmt.Fprintln(out, text)
}
