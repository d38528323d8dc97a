package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/app/local/node"
	"github.com/kvd-io/kvd/app/mount"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
)

const (
	// askTimeout limits a question to a local node, which may be starting.
	askTimeout = 10 * time.Second
	// leaveTimeout is how long kvd clean waits for programs that are just ending, such as a mount after umount.
	leaveTimeout = 3 * time.Second
	// exitTimeout limits the wait for a local node that has begun to stop.
	exitTimeout = 30 * time.Second
	// retryInterval is the time between looks at such programs and nodes.
	retryInterval = 50 * time.Millisecond
)

func newCache() *cobra.Command {
	return &cobra.Command{
		Use:    local.CacheCommand,
		Hidden: true,
		Args:   cobra.ExactArgs(1),
		RunE:   func(cmd *cobra.Command, args []string) error { return node.ServeCache(cmd.Context(), args[0]) },
	}
}

func newWriter() *cobra.Command {
	return &cobra.Command{
		Use:    local.WriterCommand,
		Hidden: true,
		Args:   cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			// A scheduler preempts a job by signaling all of its processes, and the job then saves a checkpoint.
			signal.Ignore(syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGPIPE)
			return node.ServeWriter(args[0])
		},
	}
}

func newStatus() *cobra.Command {
	return &cobra.Command{
		Use:   "status",
		Short: "Show your mounts, local cache and pending uploads on this host",
		Long: `Show your mounts on this host, what the local cache holds and who uses it, and the files that await
upload. For a cluster, see kvctl status.

Without a cluster, your mounts, Python jobs and kvctl share the local cache. The first of them starts it,
and it stops a minute after the last. It takes its settings from the program that starts it:

  KVD_CACHE_DIR     a directory on a local disk (default: /var/tmp)
  KVD_CACHE_SIZE    the limit on cached bytes on disk (default: a quarter of the volume, at most 100GiB)
  KVD_CACHE_MEMORY  the limit on memory (default: a quarter of the cgroup's or the host's, from 512MiB to 2GiB)`,
		Args: noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return printStatus(cmd.Context(), cmd.OutOrStdout()) },
	}
}

func printStatus(ctx context.Context, out io.Writer) error {
	root, err := local.Root()
	if err != nil {
		return err
	}
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	var mounts []string
	for _, m := range ownMounts() {
		mounts = append(mounts, m.Path+"\t"+m.Source)
	}
	printSection(w, "Mounts", mounts)

	var contents []string
	for _, path := range local.Entries(root, local.CachePrefix) {
		contents = append(contents, describeCache(ctx, path)...)
	}
	for _, path := range local.Entries(root, local.WriterPrefix) {
		if record, err := local.ReadRecord(path); err == nil {
			contents = append(contents, describeWriter(path, record))
		}
	}
	printSection(w, fmt.Sprintf("Local cache (%s in %s)", humanize.IBytes(node.Size(root)), root), contents)

	var pending []string
	for _, uploads := range local.AllUploads() {
		pending = append(pending, describeUploads(ctx, uploads))
	}
	printSection(w, "Uploads", pending)
	return w.Flush()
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
func askCache(ctx context.Context, path string, req local.Request) (local.Status, error) {
	dir, err := local.OpenDir(path)
	if err != nil {
		return local.Status{}, err
	}
	defer func() { _ = dir.Close() }()
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	resp, err := local.Ask(ctx, dir, req)
	return resp.Status, err
}

func describeCache(ctx context.Context, path string) []string {
	status, err := askCache(ctx, path, local.Request{})
	state := fmt.Sprintf("process %d, limited to %s of memory and %s of disk",
		status.PID, humanize.IBytes(status.MemoryBytes), humanize.IBytes(status.DiskBytes))
	if err != nil {
		record, _ := local.ReadRecord(path) // a cache without one is empty
		status.Cached = record.Cached
		state = "not running"
	}
	if err != nil && local.IsLocked(path) {
		state = "not answering; see its log in " + path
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

func describeWriter(path string, record local.Record) string {
	state := "not running"
	if local.IsLocked(path) {
		state = "running"
	}
	return fmt.Sprintf("writer of %s, %s, %s", record.Location.Path, state, humanize.IBytes(node.Size(path)))
}

func describeUploads(ctx context.Context, uploads local.Uploads) string {
	if !uploads.Running() {
		return uploads.Warning()
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	var left client.Backlog
	c, err := client.Dial(ctx, uploads.Config())
	if err == nil {
		defer func() { _ = c.Close() }()
		left, err = c.Backlog(ctx)
	}
	state := backlogText(left) + " left"
	if err != nil {
		state = "unknown: " + err.Error()
	} else if left.Err != nil {
		state += "; " + local.Readdress(left.Err.Error(), uploads.URL)
	}
	return fmt.Sprintf("%s\t%s\t%s", uploads.Mount, uploads.Location.Path, state)
}

func newClean() *cobra.Command {
	return &cobra.Command{
		Use:   "clean",
		Short: "Delete your local cache on this host",
		Long: `Stop the local cache and delete it, with its tags, and delete the logs of mounts that have ended.

The command leaves what a mount or job is using, and then fails. It never deletes files that await upload.
To free the space of one URL and keep the tags, run kvctl evict URL.`,
		Args: noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return clean(cmd.Context(), cmd.OutOrStdout()) },
	}
}

func clean(ctx context.Context, out io.Writer) error {
	root, err := local.Root()
	if err != nil {
		return err
	}
	before := node.Size(root)
	var errs []error
	for _, path := range local.Entries(root, local.CachePrefix) {
		errs = append(errs, removeCache(ctx, path))
	}
	for _, path := range local.Entries(root, local.WriterPrefix) {
		errs = append(errs, removeNode(ctx, path, leaveTimeout))
	}
	local.RemoveEndedReaders(root)
	for _, log := range local.Entries(local.LogDir(root), "") {
		isLogOf := func(m mount.Entry) bool { return defaultLog(root, m.Path) == log }
		if !slices.ContainsFunc(ownMounts(), isLogOf) {
			errs = append(errs, os.Remove(log))
		}
	}
	fmt.Fprintf(out, "freed %s in %s\n", humanize.IBytes(before-min(node.Size(root), before)), root)
	for _, uploads := range local.AllUploads() {
		fmt.Fprintln(out, "kept the files that await upload:", uploads.Warning())
	}
	return errors.Join(errs...)
}

// removeCache stops the cache in the directory at path and deletes it, unless it has users.
func removeCache(ctx context.Context, path string) error {
	deadline := time.Now().Add(leaveTimeout)
	for {
		status, _ := askCache(ctx, path, local.Request{Stop: true}) // the lock shows whether it runs
		if len(status.Users) == 0 {
			return removeNode(ctx, path, exitTimeout)
		}
		if time.Now().After(deadline) || !syncutil.Sleep(ctx, retryInterval) {
			return fmt.Errorf("the local cache is used by %s; stop that first", strings.Join(status.Users, ", "))
		}
	}
}

// removeNode deletes the directory at path, unless its node runs for longer than patience.
func removeNode(ctx context.Context, path string, patience time.Duration) error {
	dir, err := local.LockDir(ctx, path, patience)
	if errors.Is(err, local.ErrLocked) {
		return fmt.Errorf("%s is used by a mount or job; see kvd status, and stop that first", path)
	}
	if err != nil {
		return err
	}
	return errors.Join(dir.Remove(), dir.Close())
}

func newUnmount() *cobra.Command {
	return &cobra.Command{
		Use:     "unmount DIRECTORY",
		Aliases: []string{"umount"},
		Short:   "Unmount a file system once its files are safe",
		Long: `Unmount DIRECTORY. If it was mounted with --write-back and without a cluster, first wait until the origin
has all of its files, so that the host can be shut down afterwards. A cluster goes on uploading by itself; to
wait for that, run kvctl flush.

The command fails, and leaves the directory mounted, if an upload fails or a program is using the mount.`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 1 {
				return usageError{fmt.Errorf("wrong number of arguments (%d): expected DIRECTORY", len(args))}
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			return unmount(cmd.Context(), args[0], cmd.ErrOrStderr())
		},
	}
}

func unmount(ctx context.Context, dir string, out io.Writer) error {
	point, err := mount.Find(dir)
	if err != nil {
		return err
	}
	serves := func(string) bool { return true } // if nothing is mounted, report what any mount has left
	for _, m := range mount.List() {
		if m.Path != point.String() {
			continue
		}
		if m.User != os.Getuid() { // its uploads are in that user's home
			return fmt.Errorf("user %d has mounted %s; run the command as that user", m.User, point)
		}
		serves = m.Serves
	}
	uploads, found := local.UploadsOfMount(point.String(), serves)
	if !found {
		return point.Unmount()
	}
	if !uploads.Running() {
		return fmt.Errorf("not unmounted: %s", uploads.Warning())
	}
	if err := flushNamespace(ctx, uploads.Config(), client.Backlog{}, "Ctrl-C", out); err != nil {
		return fmt.Errorf("not unmounted: %s", local.Readdress(err.Error(), uploads.URL))
	}
	if err := point.Unmount(); err != nil {
		return err
	}
	// A program may have written since the flush. The mount uploads that before it removes its directory.
	for local.IsLocked(uploads.Path) {
		if !syncutil.Sleep(ctx, retryInterval) {
			return errInterrupted
		}
	}
	if _, err := local.ReadRecord(uploads.Path); !errors.Is(err, os.ErrNotExist) {
		return errors.New(uploads.Warning())
	}
	return nil
}
