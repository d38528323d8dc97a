package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newGet(s *settings) *cobra.Command {
	g := getter{settings: s}
	var consistency string
	cmd := &cobra.Command{
		Use:   "get URL | KEY | --prefix (URL | PREFIX)",
		Short: "Print a value, or all values with a prefix",
		Long: `Write the raw value to standard output or to a file. With -o json, the value is
base64-encoded. With -v, also say which transport carried the value, and why if
the transport is a slow one. With -vv, print debug logs as well. They appear
while the value is being read, so they help if a get hangs.

With --prefix, print each matching key on a line, followed by its value and a
newline. With -o json, print one object for each key. The values are read one at
a time, so they are not a snapshot.

A linearizable read sees every acknowledged write. A stale read may return any
committed value. For example, after a put has replaced v1 with v2, a stale read
may still return v1.`,
		Example: `  kvctl get greeting
  kvctl get -v greeting
  kvctl get s3://bucket/runs/model.bin --file /tmp/model.bin
  kvctl get --prefix config/
  kvctl get greeting --consistency stale --transport tcp
  kvctl get greeting -o json`,
		Args: exactArgs("KEY"),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if g.consistency, err = parseConsistency(consistency); err != nil {
				return err
			}
			return g.run(cmd.Context(), args[0])
		},
	}
	cmd.Flags().BoolVar(&g.prefix, "prefix", false, "treat the argument as a prefix, or as the URL of a directory")
	cmd.Flags().StringVar(&g.file, "file", "",
		"write the value to this file, replacing it atomically and keeping its permissions")
	// This flag hides the global one, whose log lines would bury the value.
	verbose := cmd.Flags().VarPF(verbosity{explain: &g.explain, debug: &s.verbose}, "verbose", "v",
		"say on standard error how the value was read; -vv also prints debug logs")
	verbose.NoOptDefVal = "true"
	addConsistencyFlag(cmd, &consistency)
	addRevisionFlag(cmd, &g.revision)
	return cmd
}

// verbosity is a boolean flag that sets explain when it is given once, and debug too when it is repeated.
// pflag's counting flag would reject --verbose=true and --verbose=false.
type verbosity struct{ explain, debug *bool }

func (v verbosity) Type() string   { return "bool" }
func (v verbosity) String() string { return strconv.FormatBool(*v.explain) }

func (v verbosity) Set(value string) error {
	on, err := strconv.ParseBool(value)
	if err != nil {
		return err
	}
	*v.debug = on && *v.explain
	*v.explain = on
	return nil
}

// getter holds the flags of "kvctl get".
type getter struct {
	*settings
	prefix, explain bool
	file, revision  string
	consistency     kvd.Consistency
}

func (g getter) run(ctx context.Context, arg string) error {
	if g.file == "-" {
		g.file = "" // standard output, as in kvctl backup
	}
	if g.prefix && g.file != "" {
		return usagef("--prefix cannot be combined with --file; to write files, run kvctl dump PREFIX DIR")
	}
	if g.file != "" {
		if err := checkFile(g.file); err != nil {
			return err
		}
	}
	get := g.getKey
	if g.prefix {
		get = g.getPrefix
	}
	getAndExplain := func(ctx context.Context, c *core.Client) error {
		err := get(ctx, c, arg)
		if err == nil && g.explain {
			explainRead(g.command.ErrOrStderr(), c.Stats())
		}
		return err
	}
	return g.withStreamingClient(ctx, g.atRevision(g.revision, arg, g.consistency, getAndExplain))
}

func (g getter) getKey(ctx context.Context, c *core.Client, key string) error {
	open := func(opts ...core.ReadOption) (*core.Reader, error) {
		return c.Open(ctx, []byte(key), append(opts, core.WithConsistency(g.consistency))...)
	}
	err := readCurrent(open, func(r *core.Reader) error { return g.writeValue(key, r) })
	if errors.Is(err, kvd.ErrNotFound) && c.Origin() != "" && g.revision == "" {
		err = fmt.Errorf("%w in %s", err, c.Origin()+c.Prefix())
	} else if errors.Is(err, kvd.ErrNotFound) && c.Origin() == "" {
		err = fmt.Errorf("%w in namespace %s", err, g.namespace)
	} else if errors.Is(err, kvd.ErrChanged) && g.revision == "" {
		err = fmt.Errorf("%w; run the command again to read the new version", err)
	}
	if err != nil {
		return fmt.Errorf("get %q: %w", key, err)
	}
	return nil
}

// getPrefix fails if a listed key is deleted before it has been read, because part of it may have
// been printed.
func (g getter) getPrefix(ctx context.Context, c *core.Client, prefix string) error {
	var skipped kvd.Skipped
	items := c.List(ctx, []byte(prefix), core.KeysOnly(), core.ListConsistency(g.consistency), core.CountSkipped(&skipped))
	labels := g.command.OutOrStdout()
	if g.output == "json" {
		labels = io.Discard
	}
	found := false
	for it, err := range items {
		if err != nil {
			return fmt.Errorf("get: list %q: %w", prefix, err)
		}
		if c.Origin() != "" && isDirectoryMarker(it) {
			continue
		}
		found = true
		terminal.Fprintln(labels, printableKey(it.Key))
		if err := g.getKey(ctx, c, string(it.Key)); err != nil {
			return err
		}
		terminal.Fprintln(labels)
	}
	warnSkipped(g.command, skipped.Count, skipped.Example)
	if !found {
		return fmt.Errorf("get: %w", errNoKeys(c, prefix))
	}
	return nil
}

// errNoKeys reports that nothing is under a prefix, which it names by its URL if it has one.
func errNoKeys(c *core.Client, prefix string) error {
	return fmt.Errorf("%w: no key starts with %q", kvd.ErrNotFound, c.Origin()+c.Prefix()+prefix)
}

// readCurrent opens a value and passes it to read. If that version is gone, for example because the object was
// replaced in the origin, it opens the key again. It thus reports a key without a value as not found. It
// starts over with a new version only if no byte of the old one has been read.
func readCurrent[R io.ReadSeekCloser](open func(...core.ReadOption) (R, error), read func(R) error) error {
	first, err := open()
	if err != nil {
		return err
	}
	readErr := read(first)
	position, _ := first.Seek(0, io.SeekCurrent) // never fails
	_ = first.Close()
	if !errors.Is(readErr, kvd.ErrChanged) {
		return readErr
	}
	second, err := open(core.Uncounted())
	if err != nil {
		return err
	}
	defer second.Close()
	if position > 0 {
		return readErr
	}
	return read(second)
}

// hasDigest reports whether the value has a digest to verify. Objects from an origin have none.
func hasDigest(info kvd.Info) bool { return info.Digest != [16]byte{} }

// maxJSONValue limits the size of a value that is encoded in memory for -o json.
const maxJSONValue = 64 << 20

// writeValue streams r to --file or to standard output.
func (g getter) writeValue(key string, r *core.Reader) error {
	cmd := g.command
	p := newValueProgress(cmd.ErrOrStderr(), "get", r.Size())
	write := func(w io.Writer) error {
		defer p.finish()
		return copyVerified(io.MultiWriter(w, p), r, xxh3.New())
	}
	switch {
	case g.file != "":
		return writeFile(g.file, func(f *os.File) error { return write(f) })
	case g.output != "json":
		var line lineTracker
		err := write(io.MultiWriter(cmd.OutOrStdout(), &line))
		// Whatever follows must start on a line of its own, and the value must stay exact.
		if line.open && !g.prefix && (g.explain || terminal.Is(cmd.OutOrStdout())) {
			terminal.Fprintln(cmd.ErrOrStderr())
		}
		return err
	case r.Size() > maxJSONValue:
		return usagef("value of %d bytes is too large for -o json; use --file or kvctl stat", r.Size())
	}
	var data bytes.Buffer
	if err := write(&data); err != nil {
		return err
	}
	v := kvd.Value{Data: data.Bytes(), Version: r.Info().Version, Expires: r.Info().Expires}
	return printJSON(cmd.OutOrStdout(), valueJSON(key, v))
}

// A lineTracker is a writer that notes whether its last line lacks a newline.
type lineTracker struct{ open bool }

func (l *lineTracker) Write(b []byte) (int, error) {
	if len(b) > 0 {
		l.open = b[len(b)-1] != '\n'
	}
	return len(b), nil
}

var errDigest = fmt.Errorf("%w: the value does not match its stored digest", kvd.ErrCorrupt)

// copyVerified copies the rest of r to w and checks the value's digest. The caller must already
// have written the bytes before r's position to the hasher.
func copyVerified(w io.Writer, r *core.Reader, hash *xxh3.Hasher) error {
	if _, err := r.WriteTo(io.MultiWriter(w, hash)); err != nil {
		return err
	}
	if hasDigest(r.Info()) && hash.Sum128().Bytes() != r.Info().Digest {
		return errDigest
	}
	return nil
}

func addConsistencyFlag(cmd *cobra.Command, consistency *string) {
	cmd.Flags().StringVar(consistency, "consistency", "",
		"read consistency: linearizable or stale (default: linearizable, but directories without writers need no quorum)")
	_ = cmd.RegisterFlagCompletionFunc("consistency",
		cobra.FixedCompletions([]string{"linearizable", "stale"}, cobra.ShellCompDirectiveNoFileComp))
}

func parseConsistency(name string) (kvd.Consistency, error) {
	l, err := kvd.ParseConsistency(name)
	if err != nil {
		return 0, usagef("%w", err)
	}
	return l, nil
}

// describeBytes says how many bytes each transport has carried.
func describeBytes(byTransport map[string]uint64) string {
	var parts []string
	for _, transport := range slices.Sorted(maps.Keys(byTransport)) {
		part := humanize.IBytes(byTransport[transport]) + " via " + transport
		if kvd.IsOneSided(transport) {
			part += " (one-sided)"
		}
		parts = append(parts, part)
	}
	return cmp.Or(strings.Join(parts, ", "), "none")
}

// explainRead says how a value was read. For one that is stored as chunks, the gets in st only found
// its version, and may have taken another path than its data.
func explainRead(w io.Writer, st kvd.Stats) {
	subject := ""
	if n := st.Chunks; n != (kvd.ChunkStats{}) {
		subject = "lookup "
		terminal.Fprintf(w, "data: %s\n", describeBytes(st.Bytes))
		terminal.Fprintf(w, "chunks: %d from memory, %d from disk, %d from other nodes, %d from the bucket\n",
			n.Resident+n.Memory, n.Disk, n.Peer, n.Origin)
	}
	for _, g := range st.Gets {
		terminal.Fprintf(w, "%sserved via %s (%s)\n", subject, g.Transport, g.Consistency)
	}
	if steps := describeSteps(st); steps != "" {
		terminal.Fprintf(w, "using %s\n", steps)
	}
	for _, reason := range slices.Sorted(maps.Keys(st.Fallbacks)) {
		terminal.Fprintf(w, "%sfell back to gRPC %s: %s\n", subject, plural(st.Fallbacks[reason], "time"), reason)
	}
	explainSlowTransports(w, st.Peers)
}

// describeSteps counts the READs and other steps that gets have needed. It leaves out the kinds that were not used.
func describeSteps(st kvd.Stats) string {
	var steps []string
	add := func(count uint64, noun string) {
		if count > 0 {
			steps = append(steps, plural(count, noun))
		}
	}
	add(st.ObjectReads, "object READ")
	add(st.BucketReads, "index bucket READ")
	add(st.RecordReads, "control record READ")
	add(st.Queries, "server-side lookup")
	return strings.Join(steps, ", ")
}

// explainSlowTransports says why nodes are read over a transport that is not one-sided, such as TCP. Nodes that
// share a transport and a reason share a line.
func explainSlowTransports(w io.Writer, peers []kvd.PeerStats) {
	nodes := map[string][]string{}
	for _, p := range peers {
		if p.Connected && !kvd.IsOneSided(p.Transport) {
			why := p.Transport + ": " + p.Reason
			nodes[why] = append(nodes[why], fmt.Sprint(p.NodeID))
		}
	}
	for _, why := range slices.Sorted(maps.Keys(nodes)) {
		subject := "node %s is"
		if len(nodes[why]) > 1 {
			subject = "nodes %s are"
		}
		terminal.Fprintf(w, subject+" read over %s\n", strings.Join(nodes[why], ", "), why)
	}
}
