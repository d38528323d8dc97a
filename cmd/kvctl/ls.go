package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
)

func newLs(s *settings) *cobra.Command {
	var (
		consistency, after, delimiter string
		limit                         int
	)
	cmd := &cobra.Command{
		Use:   "ls [PREFIX]",
		Short: "List keys by prefix",
		Long: `List the keys that start with PREFIX in byte order. With -o json, print one object per line.

Each page of each shard is linearizable, but the listing is not a snapshot: concurrent writes
may or may not appear.`,
		Example: `  kvctl ls train/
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
			prefix := ""
			if len(args) == 1 {
				prefix = args[0]
			}
			opts := []client.ListOption{client.KeysOnly(), client.ListConsistency(l), client.Delimiter([]byte(delimiter))}
			if limit > 0 {
				opts = append(opts, client.Limit(limit))
			}
			if after != "" {
				opts = append(opts, client.StartAfter([]byte(after)))
			}
			return s.withStreamingClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				p := newListPrinter(cmd.OutOrStdout(), s.output)
				for it, err := range c.List(ctx, []byte(prefix), opts...) {
					if err != nil {
						return fmt.Errorf("ls %q: %w", prefix, err)
					}
					if err := p.item(it); err != nil {
						return err
					}
				}
				return p.flush()
			})
		},
	}
	cmd.Flags().IntVar(&limit, "limit", 0, "maximum number of keys to list (default: all)")
	cmd.Flags().StringVar(&after, "start-after", "", "list only keys after this one")
	cmd.Flags().StringVarP(&delimiter, "delimiter", "d", "", "group keys into directories at this separator, such as /")
	addConsistencyFlag(cmd, &consistency)
	return cmd
}

// listPrinter streams a listing in bounded memory.
type listPrinter struct {
	json *json.Encoder
	tab  *tabwriter.Writer
	n    int
}

const listPage = 500 // rows buffered to compute column widths

func newListPrinter(w io.Writer, output string) *listPrinter {
	if output == "json" {
		return &listPrinter{json: json.NewEncoder(w)}
	}
	p := &listPrinter{tab: tabwriter.NewWriter(w, 0, 4, 2, ' ', 0)}
	_, _ = fmt.Fprintln(p.tab, "KEY\tSIZE\tVERSION\tEXPIRES") // flush reports write errors
	return p
}

func (p *listPrinter) item(it client.Item) error {
	switch j := itemJSON(it); {
	case p.json != nil:
		return p.json.Encode(j)
	case it.IsPrefix:
		_, _ = fmt.Fprintf(p.tab, "%s\t-\t-\t\n", printableKey(it.Key))
	default:
		_, _ = fmt.Fprintf(p.tab, "%s\t%s\t%d\t%s\n", printableKey(it.Key), humanize.IBytes(uint64(it.Size)), it.Version, j.Expires)
	}
	p.n++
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
	Digest    string `json:"digest,omitempty"` // set only by kvctl stat
}

func itemJSON(it client.Item) listJSON {
	j := listJSON{Key: keyJSON(string(it.Key)), KeyBase64: keyBase64(it.Key), Size: it.Size, Version: it.Version, IsPrefix: it.IsPrefix}
	if !it.Expires.IsZero() {
		j.Expires = it.Expires.Format(time.RFC3339)
	}
	return j
}
