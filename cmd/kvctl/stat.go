package main

import (
	"cmp"
	"context"
	"encoding/hex"
	"fmt"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
)

func newStat(s *settings) *cobra.Command {
	return &cobra.Command{
		Use:     "stat KEY",
		Short:   "Show a value's size, version, expiry and digest",
		Long:    `Describe a value without downloading its chunks. The digest is XXH3-128, as printed by xxh128sum.`,
		Example: `  kvctl stat model.bin`,
		Args:    exactArgs("KEY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return s.withClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				key := []byte(args[0])
				info, err := c.Stat(ctx, key)
				if err != nil {
					return fmt.Errorf("stat %q: %w", key, err)
				}
				j := itemJSON(client.Item{Key: key, Size: info.Size, Version: info.Version, Expires: info.Expires})
				if hasDigest(info) {
					j.Digest = hex.EncodeToString(info.Digest[:])
				}
				if s.output == "json" {
					return printJSON(cmd.OutOrStdout(), j)
				}
				_, err = fmt.Fprintf(cmd.OutOrStdout(), "key:      %s\nsize:     %d (%s)\nversion:  %d\nexpires:  %s\ndigest:   %s\n",
					printableKey(key), j.Size, humanize.IBytes(uint64(j.Size)), j.Version, cmp.Or(j.Expires, "never"), cmp.Or(j.Digest, "unknown"))
				return err
			})
		},
	}
}
