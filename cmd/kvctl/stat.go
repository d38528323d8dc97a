package main

import (
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newStat(s *settings) *cobra.Command {
	var revision string
	cmd := &cobra.Command{
		Use:   "stat URL | KEY",
		Short: "Show a value's size, version and attributes",
		Long: `Describe a value without downloading it. The ETag changes whenever the value's
contents change.

The digest is XXH3-128, as printed by xxh128sum. The digest is unknown for an
object in a bucket, and for a value that was appended to or written in parts. In
a writable cache namespace, "uploaded" says whether the bucket has the value.`,
		Example: `  kvctl stat s3://bucket/runs/model.bin`,
		Args:    exactArgs("KEY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return s.withClient(cmd.Context(), s.atRevision(revision, args[0], kvd.DefaultConsistency, func(
				ctx context.Context, c *core.Client,
			) error {
				key := []byte(args[0])
				info, err := c.Stat(ctx, key, core.WithAttributes())
				if err != nil {
					return fmt.Errorf("stat %q: %w", key, err)
				}
				j := itemJSON(kvd.Item{
					Key:     key,
					Size:    info.Size,
					Version: info.Version,
					Expires: info.Expires,
					ModTime: info.ModTime,
					ETag:    info.ETag,
					Dirty:   info.Dirty,
				}, c.Origin() != "")
				j.ContentType = info.ContentType
				j.Metadata = info.Metadata
				j.Headers = info.Headers
				if info.AttributesUnknown {
					terminal.Fprintln(cmd.ErrOrStderr(),
						"The attributes are unknown because the bucket failed; see kvctl cluster health.")
				}
				if hasDigest(info) {
					j.Digest = hex.EncodeToString(info.Digest[:])
				}
				if s.output == "json" {
					return printJSON(cmd.OutOrStdout(), j)
				}
				printStat(s.textOut(cmd), key, j)
				return nil
			}))
		},
	}
	addRevisionFlag(cmd, &revision)
	return cmd
}

func printStat(w io.Writer, key []byte, j listJSON) {
	// execute reports write errors.
	line := func(name, value string) { terminal.Fprintf(w, "%-10s%s\n", name+":", value) }
	line("key", printableKey(key))
	line("size", fmt.Sprintf("%d (%s)", j.Size, humanize.IBytes(uint64(j.Size))))
	line("version", fmt.Sprint(j.Version))
	line("modified", cmp.Or(j.Modified, "unknown"))
	line("expires", cmp.Or(j.Expires, "never"))
	line("etag", j.ETag)
	line("digest", cmp.Or(j.Digest, "unknown"))
	if j.Uploaded != nil {
		line("uploaded", j.uploadedText())
	}
	if j.ContentType != "" {
		line("type", j.ContentType)
	}
	for _, name := range slices.Sorted(maps.Keys(j.Metadata)) {
		line("metadata", name+"="+j.Metadata[name])
	}
	for _, name := range slices.Sorted(maps.Keys(j.Headers)) {
		line("header", name+": "+j.Headers[name])
	}
}
