package main

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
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
		Long: `List the keys that start with PREFIX, in byte order. With -o json, print one
object per line.

The listing includes every write that completed before the listing began, but it
is not a snapshot. For example, a key that is written during the listing may or
may not appear.

The exit code is 3 if a URL has no objects, unless the URL is a whole bucket or
--start-after is set.`,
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
				p := s.newListPrinter(cmd, long, c.Origin() != "")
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
					return fmt.Errorf("ls: %w: %s%s%s has no objects; %s",
						kvd.ErrNotFound, c.Origin(), c.Prefix(), prefix, c.EmptyRemedy(prefix))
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
		"show the modification time and whether a written value is uploaded; -o wide adds the version and the ETag")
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
	table      *terminal.Table
	writesBack bool
	n          int
}

const listPage = 500 // rows buffered to compute column widths

func (s *settings) newListPrinter(cmd *cobra.Command, long, writesBack bool) *listPrinter {
	if s.output == "json" {
		return &listPrinter{json: terminal.NewJSONEncoder(cmd.OutOrStdout()), writesBack: writesBack}
	}
	out := s.textOut(cmd)
	detailed := long || out.Wide
	showsUploads := detailed && writesBack // such values cannot expire
	table := out.Table(terminal.Text("KEY"), terminal.Number("SIZE"), terminal.Number("VERSION").If(out.Wide || !long),
		terminal.Word("MODIFIED").If(detailed), terminal.Word("ETAG").Wide(), terminal.Word("EXPIRES").If(!showsUploads),
		terminal.Word("UPLOADED").If(showsUploads))
	return &listPrinter{table: table, writesBack: writesBack}
}

func (p *listPrinter) item(it kvd.Item) error {
	p.n++
	switch j := itemJSON(it, p.writesBack); {
	case p.json != nil:
		return p.json.Encode(j)
	case it.IsPrefix:
		p.table.Append(printableKey(it.Key), "-", "-", "-", "-", "", "-")
	default:
		p.table.Append(printableKey(it.Key), humanize.IBytes(uint64(it.Size)), it.Version, j.Modified,
			j.ETag, j.Expires, j.uploadedText())
	}
	if p.n%listPage == 0 {
		return p.table.Flush()
	}
	return nil
}

func (p *listPrinter) flush() error {
	if p.table == nil {
		return nil
	}
	return p.table.Flush()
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
