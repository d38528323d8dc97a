package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newLs(s *settings) *cobra.Command {
	var (
		consistency, after, delimiter, revision string
		limit                                   int
		long                                    bool
	)
	cmd := &cobra.Command{
		Use:        "ls [URL | PREFIX]",
		SuggestFor: []string{"list"},
		Short:      "List keys by prefix",
		Long: `List the keys that start with PREFIX in byte order. With -o json, print one object per line.

The listing includes every write that completed before it began, but it is not a snapshot:
concurrent writes may or may not appear.

The exit code is 3 if a URL has no objects, unless it is a whole bucket or --start-after is set.`,
		Example: `  kvctl ls s3://bucket/imagenet/train
  kvctl ls -l checkpoints/
  kvctl ls train/ --limit 100 --start-after train/000099
  kvctl ls train/ --delimiter /
  kvctl ls -o json | jq -r .key`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 1 {
				return usagef("got %d arguments, expected at most one PREFIX", len(args))
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			l, err := parseConsistency(consistency)
			if err != nil {
				return err
			}
			if limit < 0 {
				return usagef("--limit %d: must not be negative", limit)
			}
			prefix := optionalArg(args, 0)
			opts := []core.ListOption{core.KeysOnly(), core.ListConsistency(l), core.Delimiter([]byte(delimiter))}
			var skipped kvd.Skipped
			opts = append(opts, core.CountSkipped(&skipped))
			if limit > 0 {
				opts = append(opts, core.Limit(limit))
			}
			if after != "" {
				opts = append(opts, core.StartAfter([]byte(after)))
			}
			return s.withStreamingClient(cmd.Context(), s.atRevision(revision, prefix, l, func(
				ctx context.Context, c *core.Client,
			) error {
				p := newListPrinter(cmd.OutOrStdout(), s.output, long, c.Origin() != "")
				for it, err := range c.List(ctx, []byte(prefix), opts...) {
					if err != nil {
						return fmt.Errorf("ls %q: %w", prefix, err)
					}
					if err := p.item(it); err != nil {
						return err
					}
				}
				foundNothing := p.n == 0 && skipped.Count == 0 && after == ""
				if foundNothing && namesDirectory(s.namespace) {
					return fmt.Errorf("ls: %w: %s%s%s has no objects; check the spelling",
						kvd.ErrNotFound, c.Origin(), c.Prefix(), prefix)
				}
				if foundNothing {
					s.noteKeyPrefix(cmd, prefix)
				}
				err := p.flush()
				warnSkipped(cmd, skipped.Count, skipped.Example)
				return err
			}))
		},
	}
	cmd.Flags().BoolVarP(&long, "long", "l", false,
		"also show the modification time, the ETag, and whether a written value is uploaded")
	cmd.Flags().IntVar(&limit, "limit", 0, "maximum number of keys to list (default: all)")
	cmd.Flags().StringVar(&after, "start-after", "", "list only keys after this one")
	cmd.Flags().StringVarP(&delimiter, "delimiter", "d", "", "group keys into directories at this separator, such as /")
	addConsistencyFlag(cmd, &consistency)
	addRevisionFlag(cmd, &revision)
	return cmd
}

// listPrinter streams a listing in bounded memory.
type listPrinter struct {
	json       *json.Encoder
	tab        *tabwriter.Writer
	long       bool
	writesBack bool
	n          int
}

const listPage = 500 // rows buffered to compute column widths

func newListPrinter(w io.Writer, output string, long, writesBack bool) *listPrinter {
	if output == "json" {
		return &listPrinter{json: json.NewEncoder(w), writesBack: writesBack}
	}
	p := &listPrinter{tab: tabwriter.NewWriter(w, 0, 4, 2, ' ', 0), long: long, writesBack: writesBack}
	p.row("KEY", "SIZE", "VERSION", "MODIFIED", "ETAG", "EXPIRES", "UPLOADED")
	return p
}

func (p *listPrinter) row(key, size, version, modified, etag, expires, uploaded string) {
	cells := []string{key, size, version, expires}
	switch {
	case p.long && p.writesBack: // such values cannot expire
		cells = []string{key, size, version, modified, etag, uploaded}
	case p.long:
		cells = []string{key, size, version, modified, etag, expires}
	}
	_, _ = fmt.Fprintln(p.tab, strings.Join(cells, "\t")) // flush reports write errors
}

func (p *listPrinter) item(it kvd.Item) error {
	p.n++
	switch j := itemJSON(it, p.writesBack); {
	case p.json != nil:
		return p.json.Encode(j)
	case it.IsPrefix:
		p.row(printableKey(it.Key), "-", "-", "-", "-", "", "-")
	default:
		p.row(printableKey(it.Key), humanize.IBytes(uint64(it.Size)), fmt.Sprint(it.Version), j.Modified,
			j.ETag, j.Expires, j.uploadedText())
	}
	if p.n%listPage == 0 {
		return p.tab.Flush()
	}
	return nil
}

func (p *listPrinter) flush() error {
	if p.tab == nil {
		return nil
	}
	return p.tab.Flush()
}

type listJSON struct {
	Key       string `json:"key"`
	KeyBase64 string `json:"key_base64,omitempty"`
	Size      int64  `json:"size"`
	Version   uint64 `json:"version"`
	Expires   string `json:"expires,omitempty"`
	IsPrefix  bool   `json:"is_prefix,omitempty"`
	Modified  string `json:"modified,omitempty"`
	ETag      string `json:"etag,omitempty"`
	Uploaded  *bool  `json:"uploaded,omitempty"` // nil unless the namespace writes back

	// These are set only by kvctl stat.
	Digest      string            `json:"digest,omitempty"`
	ContentType string            `json:"content_type,omitempty"`
	Metadata    map[string]string `json:"metadata,omitempty"`
	Headers     map[string]string `json:"headers,omitempty"`
}

const rfc3339Milli = "2006-01-02T15:04:05.000Z07:00"

func (j listJSON) uploadedText() string {
	if j.Uploaded != nil && *j.Uploaded {
		return "yes"
	}
	return "no"
}

func itemJSON(it kvd.Item, writesBack bool) listJSON {
	j := listJSON{
		Key:       keyJSON(string(it.Key)),
		KeyBase64: keyBase64(it.Key),
		Size:      it.Size,
		Version:   it.Version,
		IsPrefix:  it.IsPrefix,
		ETag:      it.ETag,
	}
	if writesBack && !it.IsPrefix {
		j.Uploaded = new(!it.Dirty)
	}
	if !it.ModTime.IsZero() {
		j.Modified = it.ModTime.Format(rfc3339Milli)
	}
	if !it.Expires.IsZero() {
		j.Expires = it.Expires.Format(time.RFC3339)
	}
	return j
}
