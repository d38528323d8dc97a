//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/frontend/localcache/node"
	"github.com/kvd-io/kvd/internal/frontend/mount"
)

const (
	// leaveTimeout is how long kvd clean waits for programs that are just ending, such as a mount after umount.
	leaveTimeout = 3 * time.Second
	// exitTimeout limits the wait for a local node that has begun to stop.
	exitTimeout = 30 * time.Second
	// retryInterval is the time between looks at such programs and nodes.
	retryInterval = 50 * time.Millisecond
)

// localCommands returns the commands of mounts and the local cache.
func localCommands() []*cobra.Command {
	return []*cobra.Command{newMount(), newUnmount(), newClean(), newStandIn(), newCache()}
}

func newCache() *cobra.Command {
	return &cobra.Command{
		Use:    localcache.CacheCommand,
		Hidden: true,
		Args:   cobra.ExactArgs(1),
		RunE:   func(cmd *cobra.Command, args []string) error { return node.ServeCache(cmd.Context(), args[0]) },
	}
}

func printHost(ctx context.Context, out io.Writer) error {
	root, err := localcache.Root()
	if err != nil {
		return err
	}
	var aligned strings.Builder // out can wrap only whole lines, and w writes one cell at a time
	w := tabwriter.NewWriter(&aligned, 0, 0, 2, ' ', 0)
	var mounts []string
	for _, m := range ownMounts() {
		mounts = append(mounts, m.Path+"\t"+m.Source)
	}
	printSection(w, "Mounts", mounts)

	var contents []string
	for _, path := range localcache.Entries(root, localcache.CachePrefix) {
		contents = append(contents, describeCache(ctx, path)...)
	}
	printSection(w, fmt.Sprintf("Local cache (%s in %s)", humanize.IBytes(node.Size(root)), root), contents)
	if err := w.Flush(); err != nil {
		return err
	}
	_, err = io.WriteString(out, aligned.String())
	return err
}

func printSection(w io.Writer, title string, lines []string) {
	if len(lines) == 0 {
		fmt.Fprintf(w, "%s: none\n", title)
		return
	}
	fmt.Fprintf(w, "%s:\n  %s\n", title, strings.Join(lines, "\n  "))
}

func ownMounts() []mount.Entry {
	return slices.DeleteFunc(mount.List(), func(m mount.Entry) bool { return m.User != os.Getuid() })
}

// askCache sends a request to the cache in the directory at path. It fails if none is running.
func askCache(ctx context.Context, path string, req localcache.Request) (localcache.Status, error) {
	dir, err := localcache.OpenDir(path)
	if err != nil {
		return localcache.Status{}, err
	}
	defer func() { _ = dir.Close() }()
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	resp, err := localcache.Ask(ctx, dir, req)
	return resp.Status, err
}

func describeCache(ctx context.Context, path string) []string {
	record, _ := localcache.ReadRecord(path) // a cache without one is empty
	status, err := askCache(ctx, path, localcache.Request{})
	if err != nil {
		status.Cached = record.Cached
	}
	var state string
	switch {
	case err == nil:
		state = fmt.Sprintf("process %d, limited to %s of memory and %s of disk",
			status.PID, humanize.IBytes(status.MemoryBytes), humanize.IBytes(status.DiskBytes))
	case !localcache.IsRunning(path):
		state = "not running"
	case localcache.OnThisHost(path):
		state = "not answering; see its log in " + path
	default:
		state = "running on another host"
	}
	if record.Service != "" {
		state = "for " + record.Service + ", " + state
	}
	lines := []string{state}
	for _, cached := range status.Cached {
		lines = append(lines, fmt.Sprintf("  %s\t%s", cached.URL, humanize.IBytes(cached.DiskBytes)))
	}
	for _, user := range status.Users {
		lines = append(lines, "  used by "+user)
	}
	return lines
}

func newClean() *cobra.Command {
	return &cobra.Command{
		Use:   "clean",
		Short: "Delete your local cache on this host",
		Long: `Stop the local cache and delete it, including its tags. Also delete the logs of
mounts that have ended.

If a mount or job is using a cache, the command leaves that cache in place, and
then fails. To free the space of one bucket and keep the tags, run kvctl evict
URL.`,
		Args: cliflags.ExactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return clean(cmd.Context(), terminal.NewWriter(cmd.OutOrStdout()))
		},
	}
}

func clean(ctx context.Context, out io.Writer) error {
	root, err := localcache.Root()
	if err != nil {
		return err
	}
	before := node.Size(root)
	var errs []error
	for _, path := range localcache.Entries(root, localcache.CachePrefix) {
		errs = append(errs, removeCache(ctx, path))
	}
	for _, log := range localcache.Entries(localcache.LogDir(root), "") {
		errs = append(errs, localcache.RemoveUnusedLog(log))
	}
	fmt.Fprintf(out, "freed %s in %s\n", humanize.IBytes(before-min(node.Size(root), before)), root)
	return errors.Join(errs...)
}

// removeCache stops the cache in the directory at path and deletes it, unless it has users.
func removeCache(ctx context.Context, path string) error {
	if !localcache.OnThisHost(path) && localcache.IsRunning(path) {
		return fmt.Errorf("%s is used by another host; run kvd clean there, or here once that has been down for %v",
			path, localcache.HeartbeatTimeout)
	}
	deadline := time.Now().Add(leaveTimeout)
	for {
		status, _ := askCache(ctx, path, localcache.Request{Stop: true}) // the lock shows whether it runs
		if len(status.Users) == 0 {
			return removeNode(ctx, path)
		}
		if time.Now().After(deadline) || !syncutil.Sleep(ctx, retryInterval) {
			return fmt.Errorf("the local cache is used by %s; stop that first", strings.Join(status.Users, ", "))
		}
	}
}

// removeNode deletes the directory at path, unless its node runs for longer than exitTimeout.
func removeNode(ctx context.Context, path string) error {
	dir, err := localcache.LockDir(ctx, path, exitTimeout)
	if errors.Is(err, localcache.ErrLocked) {
		return fmt.Errorf("%s is used by a mount or job; see kvd status, and stop that first", path)
	}
	if err != nil {
		return err
	}
	return errors.Join(dir.Remove(), dir.Close())
}
