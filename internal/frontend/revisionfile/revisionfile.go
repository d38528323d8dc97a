// Package revisionfile reads and writes revision files by path or URL, so that all front ends accept
// the same names for a revision.
package revisionfile

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"path/filepath"
	"strings"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/frontend/local"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Is reports whether the name of a revision is the path or URL of a file. Tags and IDs have no slash.
func Is(name string) bool { return strings.Contains(name, "/") }

// A Store reaches files in buckets in the same way as its program reaches the dataset, and so needs no
// further credentials.
type Store struct {
	Config core.Config // the dataset's
	Local  bool        // there is no cluster
}

// At is like [core.Client.At], but the name may also be that of a file.
func (s Store) At(
	ctx context.Context, c *core.Client, name string, opts ...core.ReadOption,
) (*core.Client, error) {
	if !Is(name) {
		return c.At(ctx, name, opts...)
	}
	var view *core.Client
	err := s.read(ctx, name, func(r io.Reader) (err error) {
		view, err = c.AtFile(ctx, r)
		return err
	})
	if errors.Is(err, os.ErrNotExist) || errors.Is(err, kvd.ErrNotFound) {
		return nil, fmt.Errorf("read revision file %s: %w: %v", name, kvd.ErrUnknownRevision, err)
	}
	if err != nil {
		return nil, fmt.Errorf("read revision file %s: %w", name, err)
	}
	return view, nil
}

// Diff is like [core.Client.Diff], but the names may also be those of files.
func (s Store) Diff(
	ctx context.Context, c *core.Client, from, to string, prefix []byte,
) iter.Seq2[kvd.Change, error] {
	for _, name := range []*string{&from, &to} {
		if !Is(*name) {
			continue
		}
		view, err := s.At(ctx, c, *name)
		if err != nil {
			return func(yield func(kvd.Change, error) bool) { yield(kvd.Change{}, err) }
		}
		c = view // which knows the file's revision by its ID
		*name = view.Revision()
	}
	return c.Diff(ctx, from, to, prefix)
}

// Save writes the revision of a listing to a file, which it replaces atomically. Once it returns, the
// file is on its drive or in its bucket.
func (s Store) Save(ctx context.Context, listing *core.Listing, name string) error {
	if listing.Len() == 0 {
		return fmt.Errorf("save revision file %s: %w: the dataset has no objects", name, kvd.ErrNotFound)
	}
	if err := s.write(ctx, name, func(w io.Writer) error { return listing.Save(ctx, w) }); err != nil {
		return fmt.Errorf("save revision file %s: %w", name, err)
	}
	return nil
}

func (s Store) read(ctx context.Context, name string, use func(io.Reader) error) error {
	if !core.IsURL(name) {
		f, err := os.Open(name)
		if err != nil {
			return err
		}
		defer f.Close()
		return use(f)
	}
	s.Config.Writable = false
	return s.withClient(ctx, name, func(c *core.Client, key []byte) error {
		r, err := c.Open(ctx, key)
		if err != nil {
			return err
		}
		defer func() { _ = r.Close() }()
		return use(r)
	})
}

func (s Store) write(ctx context.Context, name string, fill func(io.Writer) error) error {
	if !core.IsURL(name) {
		return writeFile(name, fill)
	}
	s.Config.Writable = true
	return s.withClient(ctx, name, func(c *core.Client, key []byte) error {
		w, err := c.Create(ctx, key)
		if err != nil {
			return err
		}
		if err := fill(w); err != nil {
			w.Abort()
			return err
		}
		if err := w.Close(); err != nil {
			return err
		}
		return c.FlushTarget(ctx, string(key), core.DefaultFlushTimeout, nil)
	})
}

// writeFile replaces a file atomically. Several ranks may do so at once.
func writeFile(name string, fill func(io.Writer) error) error {
	if info, err := os.Stat(name); err == nil && !info.Mode().IsRegular() {
		return fmt.Errorf("%w: it is not a regular file", kvd.ErrInvalid)
	}
	dir, err := os.Open(filepath.Dir(name))
	if err != nil {
		return err
	}
	defer dir.Close()
	f, err := os.Create(filepath.Join(dir.Name(), "."+filepath.Base(name)+"."+rand.Text()))
	if err != nil {
		return err
	}
	defer func() { _ = os.Remove(f.Name()) }()
	if err := errors.Join(fill(f), f.Sync(), f.Close()); err != nil {
		return err
	}
	if err := os.Rename(f.Name(), name); err != nil {
		return err
	}
	return dir.Sync()
}

// withClient calls f with a client of the directory of a URL, and the key that the URL has there.
func (s Store) withClient(ctx context.Context, url string, f func(c *core.Client, key []byte) error) error {
	parsed, err := objecturl.Parse(url)
	if err != nil {
		return fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	dir, key := parsed.Split()
	cfg := s.Config
	cfg.Namespace = dir.String()
	cfg.Timeline = ""
	cfg.Targets = []string{key}
	dial := core.Dial
	if s.Local {
		cfg.Endpoints = nil
		backend, err := openLocal(ctx, cfg)
		if err != nil {
			return err
		}
		defer backend.Close()
		dial = backend.Dial
	}
	c, err := dial(ctx, cfg)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	return f(c, []byte(key))
}

func openLocal(ctx context.Context, cfg core.Config) (local.Backend, error) {
	opts := local.Options{User: cfg.ClientName}
	if cfg.Writable {
		return local.OpenDirect(cfg.Namespace, opts)
	}
	return local.Open(ctx, cfg.Namespace, opts)
}
