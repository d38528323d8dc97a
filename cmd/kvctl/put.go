package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

func newPut(s *settings) *cobra.Command {
	var (
		file  string
		write *writeFlags
	)
	cmd := &cobra.Command{
		Use:   "put (URL | KEY) [VALUE | - | --file F]",
		Short: "Store a value",
		Long: `Store a value of any size from an argument, standard input (-) or a file, and print its version.
The value becomes visible atomically. A put is applied at most once, even if kvctl retries it.` + uploadHelp,
		Example: `  kvctl put greeting hello
  gzip -c data | kvctl put data.gz -
  kvctl put s3://bucket/runs/model.bin --file ./model.bin
  kvctl put cat.jpg --file cat.jpg --content-type image/jpeg --metadata label=cat
  kvctl put run-7/owner me --if-absent
  kvctl put config v2 --if-version 41
  kvctl put token secret --ttl 10m`,
		Args: func(_ *cobra.Command, args []string) error {
			switch {
			case len(args) == 0:
				return usagef("missing KEY")
			case len(args) == 1 && file == "":
				return usagef("missing value: specify VALUE, - for standard input, or --file")
			case len(args) == 2 && file != "":
				return usagef("VALUE and --file %s are mutually exclusive", file)
			case len(args) > 2:
				return usagef("got %d arguments, expected KEY and VALUE (quote a value that contains spaces)", len(args))
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			opts, err := write.options()
			if err != nil {
				return err
			}
			in, err := openValue(cmd, args, file)
			if err != nil {
				return err
			}
			defer func() { _ = in.Close() }()
			return s.withStreamingClient(cmd.Context(), func(ctx context.Context, c *core.Client) error {
				w, err := c.Create(ctx, []byte(args[0]), append(opts, core.ExpectedSize(in.size))...)
				if err == nil {
					p := newValueProgress(cmd.ErrOrStderr(), "put", in.size)
					_, _ = w.ReadFrom(io.TeeReader(&contextReader{ctx: ctx, r: in}, p)) // Close returns any error
					err = w.Close()
					p.finish()
				}
				if err == nil {
					err = s.flushTargets(ctx, c)
				}
				if err != nil {
					return fmt.Errorf("put %q: %w", args[0], err)
				}
				return s.printVersion(cmd, args[0], w.Info().Version)
			})
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "read the value from this file")
	write = addWriteFlags(cmd.Flags(), "the key")
	return cmd
}

// input is an open source of data.
type input struct {
	io.ReadCloser
	size  int64 // 0 if unknown
	isDir bool
}

// openInput opens the named file, or standard input if name is "-".
func openInput(cmd *cobra.Command, name string) (input, error) {
	if name == "-" {
		return input{ReadCloser: io.NopCloser(cmd.InOrStdin())}, nil
	}
	info, err := os.Stat(name)
	if err != nil {
		return input{}, usagef("%w", err)
	}
	f, err := os.Open(name)
	if err != nil {
		return input{}, usagef("%w", err)
	}
	return input{f, info.Size(), info.IsDir()}, nil
}

// openValue opens the source of the value for "kvctl put": an argument, standard input or a file.
func openValue(cmd *cobra.Command, args []string, file string) (input, error) {
	if file == "" && args[1] != "-" {
		return input{ReadCloser: io.NopCloser(strings.NewReader(args[1]))}, nil
	}
	in, err := openInput(cmd, cmp.Or(file, "-"))
	if in.isDir {
		_ = in.Close()
		return input{}, usagef("--file %s: is a directory; use kvctl load", file)
	}
	return in, err
}

func (s *settings) printVersion(cmd *cobra.Command, key string, version uint64) error {
	return s.printResult(cmd, map[string]any{"key": keyJSON(key), "version": version}, "%d", version)
}
