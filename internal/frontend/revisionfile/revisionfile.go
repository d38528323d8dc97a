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

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// Is reports whether the name of a revision is the path or URL of a file. Tags and IDs have no slash.
func Is(name string) bool { return strings.Contains(name, "/") }

// resolve checks the name of a file as its user wrote it, and returns the URL or path that it stands for.
func resolve(name string) (_ string, err error) {
	if core.IsURL(name) {
		_, err = objecturl.Parse(name)
	} else {
		name, err = parse.Path(name)
	}
	if err != nil {
		return "", fmt.Errorf("%w: %w", kvd.ErrInvalid, err)
	}
	return name, nil
}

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
	name, err := resolve(name)
	if err != nil {
		return nil, fmt.Errorf("read revision file: %w", err)
	}
	var view *core.Client
	err = s.read(ctx, name, func(r io.Reader) (err error) {
		view, err = c.AtFile(ctx, r)
		return err
	})
	if errors.Is(err, os.ErrNotExist) || errors.Is(err, kvd.ErrNotFound) {
		return nil, fmt.Errorf("read revision file %s: %w: %v; check the file's name", name, kvd.ErrNoRevision, err)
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

// Save writes the revision of one of c's listings to a file, which appears atomically. Once it returns,
// the file is on its drive or in its bucket.
//
// A job may need an existing file to resume, so Save never replaces one. It returns
// [kvd.ErrAlreadyExists] unless the file has that very revision, as when several ranks save it.
func (s Store) Save(ctx context.Context, c *core.Client, listing *core.Listing, name string) error {
	name, err := resolve(name)
	if err != nil {
		return fmt.Errorf("save revision file: %w", err)
	}
	if listing.Len() == 0 {
		return fmt.Errorf("save revision file %s: %w: the dataset has no objects", name, kvd.ErrNotFound)
	}
	created, err := s.create(ctx, name, func(w io.Writer) error { return listing.Save(ctx, w) })
	if err == nil && !created {
		err = s.checkSaved(ctx, c, name, listing.Revision())
	}
	if err != nil {
		return fmt.Errorf("save revision file %s: %w", name, err)
	}
	return nil
}

// checkSaved returns an error unless an existing file is intact and has the revision with an ID.
func (s Store) checkSaved(ctx context.Context, c *core.Client, name, id string) error {
	const remedy = "choose another name, or delete the file if no job needs it"
	saved, err := s.At(ctx, c, name)
	switch {
	case errors.Is(err, kvd.ErrInvalid):
		return fmt.Errorf("it %w, and is not a revision of this dataset; %s", kvd.ErrAlreadyExists, remedy)
	case err != nil:
		return err
	case saved.Revision() != id:
		return fmt.Errorf("it %w, and has revision %s, not %s; %s", kvd.ErrAlreadyExists, saved.Revision(), id, remedy)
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

// create writes a file unless it exists, and reports whether it did. Either way, the file is then durable.
func (s Store) create(ctx context.Context, name string, fill func(io.Writer) error) (created bool, err error) {
	if !core.IsURL(name) {
		return createFile(name, fill)
	}
	s.Config.Writable = true
	err = s.withClient(ctx, name, func(c *core.Client, key []byte) error {
		err := createObject(ctx, c, key, fill)
		if err != nil && !errors.Is(err, kvd.ErrConflict) {
			return err
		}
		created = err == nil
		return c.FlushTarget(ctx, string(key), core.DefaultFlushTimeout, nil)
	})
	return created, err
}

func createObject(ctx context.Context, c *core.Client, key []byte, fill func(io.Writer) error) error {
	w, err := c.Create(ctx, key, core.IfAbsent())
	if err != nil {
		return err
	}
	if err := fill(w); err != nil {
		w.Abort()
		return err
	}
	return w.Close()
}

func createFile(name string, fill func(io.Writer) error) (created bool, err error) {
	if info, err := os.Stat(name); err == nil && !info.Mode().IsRegular() {
		return false, fmt.Errorf("%w: it is not a regular file", kvd.ErrInvalid)
	}
	dir, err := os.Open(filepath.Dir(name))
	if err != nil {
		return false, err
	}
	defer dir.Close()
	f, err := os.Create(filepath.Join(dir.Name(), "."+filepath.Base(name)+"."+rand.Text()))
	if err != nil {
		return false, err
	}
	defer func() { _ = os.Remove(f.Name()) }()
	if err := errors.Join(fill(f), f.Sync(), f.Close()); err != nil {
		return false, err
	}
	err = renameNoReplace(f.Name(), name)
	if err != nil && !errors.Is(err, os.ErrExist) {
		return false, err
	}
	return err == nil, dir.Sync()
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

func openLocal(ctx context.Context, cfg core.Config) (localcache.Backend, error) {
	opts := localcache.Options{User: cfg.ClientName}
	if cfg.Writable {
		return localcache.OpenDirect(cfg.Namespace, opts)
	}
	return localcache.Open(ctx, cfg.Namespace, opts)
}

func renameByLink(oldPath, newPath string) error {
	if err := os.Link(oldPath, newPath); err != nil {
		return err
	}
	return os.Remove(oldPath)
}
