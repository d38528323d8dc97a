//go:build linux

package agent

import (
	"context"
	"net/url"
	"strings"
	"sync"

	"github.com/kvd-io/kvd/internal/frontend/revisionfile"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A reference says how to open a revision again. Python sends one with each request, so a dataset still
// works in a new agent, with a new cache, or on another host.
type reference struct {
	id     string
	prefix string       // of the dataset
	file   revisionFile // zero unless the revision comes from one
}

// A revisionFile names a file, and the ID of the revision that it had when it was first read.
type revisionFile struct{ name, id string }

// String encodes r as ID?PARAMETERS, of which Python interprets only the ID.
func (r reference) String() string {
	if r.id == "" {
		return ""
	}
	parameters := url.Values{"prefix": {r.prefix}, "file": {r.file.name}, "file_id": {r.file.id}}
	return r.id + "?" + parameters.Encode()
}

func parseReference(s string) reference {
	id, query, _ := strings.Cut(s, "?")
	parameters, _ := url.ParseQuery(query) // they only help to find the ID
	file := revisionFile{name: parameters.Get("file"), id: parameters.Get("file_id")}
	return reference{id: id, prefix: parameters.Get("prefix"), file: file}
}

// revisionFiles keeps a view of each file that a backend has read, for all workers to share.
type revisionFiles struct {
	mu    sync.Mutex
	views map[revisionFile]*core.Client
}

func (b *backend) fileStore() (revisionfile.Store, error) {
	cfg, err := b.settings.config("kvd-agent", b.log)
	return revisionfile.Store{Config: cfg, Local: b.settings.Local}, err
}

// openFile returns a view of a revision file. It reads the file unless it has done so with the given ID.
func (b *backend) openFile(ctx context.Context, file revisionFile) (*core.Client, error) {
	b.files.mu.Lock()
	defer b.files.mu.Unlock()
	if view := b.files.views[file]; view != nil {
		return view, nil
	}
	store, err := b.fileStore()
	if err != nil {
		return nil, err
	}
	view, err := store.At(ctx, b.client, file.name)
	if err != nil {
		return nil, err
	}
	if b.files.views == nil {
		b.files.views = map[revisionFile]*core.Client{}
	}
	b.files.views[revisionFile{file.name, view.Revision()}] = view
	return view, nil
}

// selectRevision makes c.client read the revision that the request names.
func (c *conn) selectRevision(ctx context.Context) (err error) {
	if c.backend == nil || c.revision == string(c.req.revision) {
		return nil
	}
	ref := parseReference(string(c.req.revision))
	view := c.backend.client
	if ref.file.name != "" {
		if view, err = c.backend.openFile(ctx, ref.file); err != nil {
			return err
		}
	}
	if ref.id != "" {
		if view, err = c.at(ctx, view, ref.id, ref.prefix); err != nil {
			return err
		}
	}
	c.client = view
	c.revision = string(c.req.revision)
	return nil
}

// at is like from.At. It may have to list the origin, so the request's timeout applies only while that
// makes no progress.
func (c *conn) at(ctx context.Context, from *core.Client, name, prefix string) (*core.Client, error) {
	ctx, dog := watchListing(ctx, prefix, c.req.timeout)
	defer dog.stop()
	view, err := from.At(ctx, name, core.ForPrefix([]byte(prefix)), core.WithConsistency(c.req.consistency))
	if err != nil {
		return nil, dog.explain(err)
	}
	return view, nil
}

// openRevision opens the revision of a prefix that has an ID or a tag, or is in a file. Without a
// name, it lists the origin.
func (c *conn) openRevision(ctx context.Context, name, prefix string) (*core.Client, reference, error) {
	if revisionfile.Is(name) {
		view, err := c.backend.openFile(ctx, revisionFile{name: name})
		if err != nil {
			return nil, reference{}, err
		}
		return view, reference{id: view.Revision(), file: revisionFile{name, view.Revision()}}, nil
	}
	selected := parseReference(c.revision)
	if name != "" && name == selected.id {
		return c.client, selected, nil
	}
	view, err := c.at(ctx, c.client, name, prefix)
	if err != nil {
		return nil, reference{}, err
	}
	ref := reference{id: view.Revision(), prefix: prefix}
	if name == ref.id { // which may be known only from the file
		ref.file = selected.file
	}
	return view, ref, nil
}
