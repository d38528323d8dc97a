package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/client"
)

// inputLimit caps the bytes read for a value. It is above any limit that a server can have.
const inputLimit = 64 << 20

func newPut(s *settings) *cobra.Command {
	var (
		file      string
		ifAbsent  bool
		ifVersion uint64
		ttl       time.Duration
	)
	cmd := &cobra.Command{
		Use:   "put KEY [VALUE | - | --file F]",
		Short: "Store a value",
		Long: `Store a value from an argument, standard input (-) or a file, and print its version. A put is
applied at most once, even if kvctl retries it.`,
		Example: `  kvctl put greeting hello
  gzip -c data | kvctl put data.gz -
  kvctl put model.bin --file ./model.bin
  kvctl put lock me --if-absent
  kvctl put counter 8 --if-version 41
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
			var opts []client.WriteOption
			if ifAbsent && cmd.Flags().Changed("if-version") {
				return usagef("--if-absent and --if-version are mutually exclusive")
			}
			if ifAbsent {
				opts = append(opts, client.IfAbsent())
			}
			if cmd.Flags().Changed("if-version") {
				opts = append(opts, client.IfVersion(ifVersion))
			}
			if ttl < 0 {
				return usagef("--ttl %v: must not be negative", ttl)
			}
			if ttl > 0 {
				opts = append(opts, client.TTL(ttl))
			}
			value, err := readValue(&contextReader{ctx: cmd.Context(), r: cmd.InOrStdin()}, args, file)
			if err != nil {
				return err
			}
			return s.withClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				v, err := c.Put(ctx, []byte(args[0]), value, opts...)
				if err != nil {
					return fmt.Errorf("put %q: %w", args[0], err)
				}
				return s.printVersion(cmd.OutOrStdout(), args[0], v)
			})
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "read the value from this file")
	cmd.Flags().BoolVar(&ifAbsent, "if-absent", false, "write only if the key does not exist")
	cmd.Flags().Uint64Var(&ifVersion, "if-version", 0, "write only if the key has this version (0 means absent)")
	cmd.Flags().DurationVar(&ttl, "ttl", 0, "time to live (default: the namespace's default TTL)")
	return cmd
}

func readValue(stdin io.Reader, args []string, file string) ([]byte, error) {
	switch {
	case file != "":
		f, err := os.Open(file)
		if err != nil {
			return nil, usagef("--file: %w", err)
		}
		defer func() { _ = f.Close() }()
		return readLimited(f, file)
	case args[1] == "-":
		return readLimited(stdin, "standard input")
	}
	return []byte(args[1]), nil
}

func readLimited(r io.Reader, name string) ([]byte, error) {
	b, err := io.ReadAll(io.LimitReader(r, inputLimit+1))
	if err != nil {
		return nil, usagef("read %s: %w", name, err)
	}
	if len(b) > inputLimit {
		return nil, usagef("%s is too large for a value: more than %d bytes", name, inputLimit)
	}
	return b, nil
}

func (s *settings) printVersion(w io.Writer, key string, version uint64) error {
	if s.output == "json" {
		return printJSON(w, map[string]any{"key": keyJSON(key), "version": version})
	}
	_, err := fmt.Fprintln(w, version)
	return err
}

func newDel(s *settings) *cobra.Command {
	var ifVersion uint64
	cmd := &cobra.Command{
		Use:   "del KEY",
		Short: "Delete a key",
		Long:  `Delete a key and print the version of the deletion. The exit code is 3 if it does not exist.`,
		Example: `  kvctl del greeting
  kvctl del counter --if-version 41`,
		Args: exactArgs("KEY"),
		RunE: func(cmd *cobra.Command, args []string) error {
			var opts []client.WriteOption
			if cmd.Flags().Changed("if-version") {
				if ifVersion == 0 {
					return usagef("--if-version 0: cannot delete an absent key")
				}
				opts = append(opts, client.IfVersion(ifVersion))
			}
			return s.withClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				v, err := c.Delete(ctx, []byte(args[0]), opts...)
				if err != nil {
					return fmt.Errorf("del %q: %w", args[0], err)
				}
				return s.printVersion(cmd.OutOrStdout(), args[0], v)
			})
		},
	}
	cmd.Flags().Uint64Var(&ifVersion, "if-version", 0, "delete only if the key has this version")
	return cmd
}
