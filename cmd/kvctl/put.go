package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/base/shellword"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin/direct"
)

func newPut(s *settings) *cobra.Command {
	var (
		file  string
		write *writeFlags
	)
	cmd := &cobra.Command{
		Use:        "put (URL | KEY) [VALUE | - | --file F]",
		SuggestFor: []string{"set"},
		Short:      "Store a value",
		Long: `Store a value of up to 5 TiB from an argument, a file or standard input, and
print its version. The value becomes visible atomically. A put is applied at
most once, even if kvctl retries it.

A VALUE that starts like a path or names a local file is refused, unless --
comes before it. For example, kvctl put k ./a is refused: write --file ./a to
store the file, or -- ./a to store the text. Standard input may be empty or a
terminal only if VALUE is -.` + uploadHelp,
		Example: `  kvctl put greeting hello
  gzip -c data | kvctl put data.gz
  kvctl put s3://bucket/runs/model.bin --file ./model.bin
  kvctl put cat.jpg --file cat.jpg --content-type image/jpeg \
    --metadata label=cat
  kvctl put run-7/owner me --if-absent
  kvctl put config v2 --if-version 41
  kvctl put token secret --ttl 10m`,
		Args: func(cmd *cobra.Command, args []string) error {
			switch {
			case len(args) == 0:
				return usagef("missing KEY")
			case len(args) == 2 && file != "":
				return usagef("VALUE and --file %s are mutually exclusive", file)
			case len(args) > 2:
				return usagef("got %d arguments, expected KEY and VALUE (quote a value that contains spaces)", len(args))
			case len(args) == 2 && cmd.ArgsLenAtDash() < 0 && mayNameFile(args[1]):
				return usagef("VALUE %s may name a file; to store its contents, pass --file %[1]s; "+
					"to store that text, end the command with -- %[1]s", shellword.Quote(args[1]))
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
				if err := s.checkNotDirectory(ctx, c, args[0], s.isLocal()); err != nil {
					return fmt.Errorf("put %q: %w", args[0], err)
				}
				var w *core.Writer
				err := in.upload(func() (err error) {
					if w, err = c.Create(ctx, []byte(args[0]), append(opts, core.ExpectedSize(in.size))...); err != nil {
						return err
					}
					p := newValueProgress(cmd.ErrOrStderr(), "put", in.size)
					defer p.finish()
					_, _ = w.ReadFrom(io.TeeReader(&contextReader{ctx: ctx, r: in}, p)) // Close returns any error
					return w.Close()
				})
				if err == nil {
					err = s.awaitUploads(ctx, c)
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

// mayNameFile reports whether a value could be meant as a path, as it would be for cp. Storing the
// path would then succeed, and replace the key's data.
func mayNameFile(value string) bool {
	for _, prefix := range []string{"/", "./", "../", "~/"} {
		if strings.HasPrefix(value, prefix) {
			return true
		}
	}
	info, err := os.Stat(value)
	if err != nil || value == "-" {
		return false
	}
	return !info.IsDir() || strings.Contains(value, "/")
}

// input is an open source of data.
type input struct {
	io.ReadCloser
	size  int64 // 0 if unknown
	isDir bool
	file  io.Seeker // nil unless the source is a regular file
}

// upload calls write, which reads the input. If a bucket demands another upload, and the input can be read
// again, upload starts over.
func (in input) upload(write func() error) error {
	if in.file == nil {
		return write()
	}
	wasRead := false
	return direct.RepeatUpload(func() error {
		if wasRead {
			if _, err := in.file.Seek(0, io.SeekStart); err != nil {
				return err
			}
		}
		wasRead = true
		return write()
	})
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
	in := input{ReadCloser: f, size: info.Size(), isDir: info.IsDir()}
	if info.Mode().IsRegular() {
		in.file = f
	}
	return in, nil
}

// openValue opens the source of the value for "kvctl put": an argument, standard input or a file.
func openValue(cmd *cobra.Command, args []string, file string) (input, error) {
	if file == "" && len(args) == 1 {
		return openPipedValue(cmd)
	}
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

var errMissingValue = usagef("missing value: specify VALUE or --file, or pipe it in; " +
	"pass - to read a terminal or an empty input")

// openPipedValue opens standard input for a put that names no source. The input must not be empty,
// or a script with an unset variable for VALUE would erase the key's data.
func openPipedValue(cmd *cobra.Command) (input, error) {
	if terminal.Is(cmd.InOrStdin()) {
		return input{}, errMissingValue
	}
	r := bufio.NewReader(&contextReader{ctx: cmd.Context(), r: cmd.InOrStdin()})
	_, err := r.Peek(1)
	if errors.Is(err, io.EOF) {
		return input{}, errMissingValue
	}
	if err != nil {
		return input{}, fmt.Errorf("read standard input: %w", err)
	}
	return input{ReadCloser: io.NopCloser(r)}, nil
}

func (s *settings) printVersion(cmd *cobra.Command, key string, version uint64) error {
	return s.printResult(cmd, map[string]any{"key": keyJSON(key), "version": version}, "%d", version)
}
