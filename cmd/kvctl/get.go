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
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newGet(s *settings) *cobra.Command {
	var file, consistency, revision string
	cmd := &cobra.Command{
		Use:   "get URL | KEY",
		Short: "Print a value",
		Long: `Write the raw value to standard output or a file. With -o json, the value is base64-encoded.

A linearizable read sees every acknowledged write. A stale read may return any committed value.`,
		Example: `  kvctl get greeting
  kvctl get s3://bucket/runs/model.bin --file /tmp/model.bin
  kvctl get greeting --consistency stale --transport tcp
  kvctl get greeting -o json`,
		Args: exactArgs("KEY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			l, err := parseConsistency(consistency)
			if err == nil && file != "" {
				err = checkFile(file)
			}
			if err != nil {
				return err
			}
			return s.withStreamingClient(cmd.Context(), s.atRevision(revision, args[0], l, func(
				ctx context.Context, c *core.Client,
			) error {
				open := func() (*core.Reader, error) { return c.Open(ctx, []byte(args[0]), core.WithConsistency(l)) }
				err := readCurrent(open, func(r *core.Reader) error { return s.writeValue(cmd, args[0], r, file) })
				if errors.Is(err, kvd.ErrNotFound) && c.Origin() != "" && revision == "" {
					err = fmt.Errorf("%w in %s", err, c.Origin()+c.Prefix())
				} else if errors.Is(err, kvd.ErrChanged) && revision == "" {
					err = fmt.Errorf("%w; run the command again to read the new version", err)
				}
				if err != nil {
					return fmt.Errorf("get %q: %w", args[0], err)
				}
				if s.verbose {
					explainRead(cmd.ErrOrStderr(), c.Stats())
				}
				return nil
			}))
		},
	}
	cmd.Flags().StringVar(&file, "file", "",
		"write the value to this file, replacing it atomically and keeping its permissions")
	addConsistencyFlag(cmd, &consistency)
	addRevisionFlag(cmd, &revision)
	return cmd
}

// readCurrent opens a value and passes it to read. If that version is gone, for example because the object was
// replaced in the origin, it opens the key again. It thus reports a key without a value as not found. It
// starts over with a new version only if no byte of the old one has been read.
func readCurrent[R io.ReadSeekCloser](open func() (R, error), read func(R) error) error {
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
	second, err := open()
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

// writeValue streams r to the named file, or to standard output if the file name is empty.
func (s *settings) writeValue(cmd *cobra.Command, key string, r *core.Reader, file string) error {
	p := newValueProgress(cmd.ErrOrStderr(), "get", r.Size())
	write := func(w io.Writer) error {
		defer p.finish()
		return copyVerified(io.MultiWriter(w, p), r, xxh3.New())
	}
	switch {
	case file != "":
		return writeFile(file, func(f *os.File) error { return write(f) })
	case s.output != "json":
		return write(cmd.OutOrStdout())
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
		fmt.Fprintf(w, "data: %s\n", describeBytes(st.Bytes))
		fmt.Fprintf(w, "chunks: %d from memory, %d from disk, %d from other nodes, %d from the bucket\n",
			n.Resident+n.Memory, n.Disk, n.Peer, n.Origin)
	}
	for _, g := range st.Gets {
		fmt.Fprintf(w, "%sserved via %s (%s), using %s, %s, %s, %s, %s\n", subject,
			g.Transport, g.Consistency, plural(uint64(st.ObjectReads), "object READ"),
			plural(uint64(st.BucketReads), "index bucket READ"), plural(uint64(st.RecordReads), "control record READ"),
			plural(uint64(st.Queries), "server-side lookup"), plural(uint64(st.Confirmations), "leadership check"))
	}
	for reason, n := range st.Fallbacks {
		fmt.Fprintf(w, "%sfell back to gRPC %s: %s\n", subject, plural(uint64(n), "time"), reason)
	}
}
