package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/revision"
	"github.com/kvd-io/kvd/storage/index"
)

// ForPrefix tells [Client.At] that the dataset is a prefix under the Client's URL, and not all of it.
func ForPrefix(prefix []byte) ReadOption { return ReadOption{prefix: string(prefix)} }

// At returns a view that reads exactly one revision.
func (c *Client) At(ctx context.Context, name string, opts ...ReadOption) (*Client, error) {
	return withReader(ctx, c, func(c *Client) (*Client, error) { return c.at(ctx, name, opts) })
}

func (c *Client) at(ctx context.Context, name string, opts []ReadOption) (*Client, error) {
	c, origin, err := c.connectOrigin(ctx, "open revision")
	if err != nil {
		return nil, err
	}
	consistency := c.consistency(opts, read.Newest)
	prefix := ""
	for _, o := range opts {
		prefix = cmp.Or(o.prefix, prefix)
	}
	snapshot, err := c.openRevision(ctx, origin, name, string(c.prefix)+prefix, consistency)
	if err != nil {
		return nil, err
	}
	return c.viewOf(origin, snapshot), nil
}

// AtFile is like [Client.At] for the revision in a file that [Listing.Save] has written, on any host or cluster.
func (c *Client) AtFile(ctx context.Context, file io.Reader) (*Client, error) {
	c, origin, err := c.connectOrigin(ctx, "open revision")
	if err != nil {
		return nil, err
	}
	snapshot, err := origin.OpenFile(ctx, file, string(c.prefix))
	if errors.Is(err, index.ErrInvalidFile) || errors.Is(err, index.ErrInvalidEntry) {
		return nil, fmt.Errorf("%w: %w; copy it again, or delete it and save a new one", kvd.ErrInvalid, err)
	}
	if err != nil {
		return nil, err
	}
	view := c.viewOf(origin, snapshot)
	view.files = append(slices.Clip(c.files), snapshot)
	return view, nil
}

func (c *Client) viewOf(origin object.Origin, snapshot *revision.Snapshot) *Client {
	view := *c
	view.objects = origin.At(snapshot)
	view.revision = snapshot
	return &view
}

// openRevision opens a revision, which is named as for At, of the dataset with the full prefix scope.
func (c *Client) openRevision(
	ctx context.Context, origin object.Origin, name, scope string, consistency read.Consistency,
) (*revision.Snapshot, error) {
	if err := cmp.Or(checkSize("revision", name), checkSize("prefix", scope)); err != nil {
		return nil, err
	}
	if name == "" {
		listed, err := origin.List(ctx, scope, consistency, nil)
		if err != nil {
			return nil, err
		}
		if listed.ID == "" {
			remedy := c.EmptyRemedy(scope)
			return nil, fmt.Errorf("%w: %s%s has no objects; %s", kvd.ErrNoRevision, c.Origin(), scope, remedy)
		}
		return listed, nil
	}
	if name == c.Revision() {
		return c.revision, nil
	}
	for _, file := range c.files {
		if found, err := file.Find(ctx, name, scope); found != nil || err != nil {
			return found, err
		}
	}
	snapshot, err := origin.Open(ctx, name, scope, consistency)
	if err != nil {
		return nil, err
	}
	if !c.overlaps([]byte(snapshot.Prefix)) {
		return nil, fmt.Errorf("%w %q: it is not a revision of %s%s", kvd.ErrUnknownRevision, name, c.Origin(), scope)
	}
	return snapshot.Narrow(ctx, string(c.prefix))
}

// overlaps reports whether a full prefix contains the Client's URL or lies under it.
func (c *Client) overlaps(prefix []byte) bool {
	return objecturl.Overlap(string(prefix), string(c.prefix))
}

// ownPrefix returns the part of an overlapping full prefix that lies under the Client's URL.
func (c *Client) ownPrefix(prefix []byte) string {
	return string(prefix[min(len(prefix), len(c.prefix)):])
}

// Revision returns the ID of the revision that a view from [Client.At] reads.
func (c *Client) Revision() string {
	if c.revision == nil {
		return ""
	}
	return c.revision.ID
}

// RevisionPrefix returns the prefix whose listing a view from [Client.At] reads. It is empty if that is
// the Client's whole URL, or if the Client is live.
func (c *Client) RevisionPrefix() []byte {
	if c.revision == nil {
		return nil
	}
	return []byte(c.ownPrefix([]byte(c.revision.Prefix)))
}

// Listing numbers the objects with one prefix in one revision, from zero and in key order.
type Listing struct {
	client   *Client
	origin   object.Origin
	snapshot *revision.Snapshot
	listed   index.Revision
}

// Listing returns a revision of a prefix in a cache namespace, which has every change acknowledged before the call.
func (c *Client) Listing(ctx context.Context, prefix []byte, opts ...ReadOption) (*Listing, error) {
	c, err := c.connect(ctx)
	if err != nil {
		return nil, err
	}
	return withReader(ctx, c, func(c *Client) (*Listing, error) { return c.listing(ctx, prefix, opts, nil) })
}

func (c *Client) listing(
	ctx context.Context, prefix []byte, opts []ReadOption, progress func(revision.Progress),
) (*Listing, error) {
	if err := checkSize("prefix", prefix); err != nil {
		return nil, fmt.Errorf("list: %w", err)
	}
	origin, err := c.objects.Origin("list")
	if err != nil {
		return nil, err
	}
	prefix = c.fullPrefix(prefix)
	var snapshot *revision.Snapshot
	switch {
	case c.revision == nil:
		snapshot, err = origin.List(ctx, string(prefix), c.consistency(opts, read.Newest), progress)
	case c.revision.View().Covers(string(prefix)):
		c.revision.Hold()
		snapshot, err = c.revision.Narrow(ctx, string(prefix))
	default:
		err = fmt.Errorf("list all of %q: %w in revision %s", prefix, kvd.ErrNotListed, c.revision.ID)
	}
	if err != nil {
		return nil, err
	}
	listed, err := snapshot.Describe(ctx, string(prefix))
	if err != nil {
		return nil, err
	}
	return &Listing{client: c, origin: origin, snapshot: snapshot, listed: listed}, nil
}

func (l *Listing) read(ctx context.Context, f func(index.View) error) error {
	l.snapshot.Hold()
	return l.snapshot.Read(ctx, f)
}

// Revision returns the ID of the listing's revision, which depends only on the objects under its prefix.
func (l *Listing) Revision() string { return l.snapshot.ID }

// Len returns the number of objects.
func (l *Listing) Len() int64 { return l.listed.Summary.Objects }

// Size returns the total size of the objects in bytes.
func (l *Listing) Size() int64 { return l.listed.Summary.Bytes }

// Save writes the listing's revision to w, as a file for [Client.AtFile].
func (l *Listing) Save(ctx context.Context, w io.Writer) error { return l.listed.Save(ctx, w) }

// Digest returns a hash of the objects' URLs, sizes and versions.
func (l *Listing) Digest() string { return l.listed.Summary.Digest() }

// Skipped describes the names with the prefix that the origin had, but that the listing lacks.
func (l *Listing) Skipped(ctx context.Context) (kvd.Skipped, error) {
	skipped := kvd.Skipped{Count: l.listed.Summary.Skipped}
	if skipped.Count == 0 {
		return skipped, nil
	}
	err := l.read(ctx, func(view index.View) error {
		first, err := view.FirstSkipped(ctx)
		skipped.Example = first.Version
		return err
	})
	return skipped, err
}

// Items returns the objects at the given positions, for use with [Client.GetMany].
func (l *Listing) Items(ctx context.Context, positions []int64) ([]kvd.Item, error) {
	if i := slices.IndexFunc(positions, func(p int64) bool { return p < 0 || p >= l.Len() }); i >= 0 {
		return nil, fmt.Errorf("list: %w: position %d is outside a listing of %d objects",
			kvd.ErrInvalid, positions[i], l.Len())
	}
	var entries []index.Entry
	err := l.read(ctx, func(view index.View) error {
		array, err := view.Array(ctx)
		if err != nil {
			return err
		}
		entries, err = array.At(ctx, positions)
		return err
	})
	if err != nil {
		return nil, err
	}
	items := make([]kvd.Item, len(entries))
	for i, e := range entries {
		items[i] = l.client.itemOf(l.origin.Item(e))
	}
	return items, nil
}

// Position returns the number of objects whose keys are less than key.
func (l *Listing) Position(ctx context.Context, key []byte) (int64, error) {
	var before index.Array
	err := l.read(ctx, func(view index.View) (err error) {
		before, err = view.Before(string(l.client.fullPrefix(key))).Array(ctx)
		return err
	})
	return before.Summary.Objects, err
}

// Diff iterates over the objects with the prefix that differ between two revisions, in key order, stopping after the
// first error.
func (c *Client) Diff(ctx context.Context, from, to string, prefix []byte) iter.Seq2[kvd.Change, error] {
	return func(yield func(kvd.Change, error) bool) {
		if err := c.diff(ctx, from, to, string(prefix), yield); err != nil {
			yield(kvd.Change{}, err)
		}
	}
}

func (c *Client) diff(ctx context.Context, from, to, prefix string, yield func(kvd.Change, error) bool) error {
	c, origin, err := c.connectOrigin(ctx, "diff")
	if err != nil {
		return err
	}
	prefix = string(c.prefix) + prefix
	consistency := c.readOptions(nil).Consistency
	older, err := c.openRevision(ctx, origin, from, prefix, consistency)
	if err != nil {
		return err
	}
	if prefix, err = c.intersect(prefix, older); err != nil {
		return err
	}
	newer, err := c.openRevision(ctx, origin, to, prefix, consistency)
	if err != nil {
		return err
	}
	if prefix, err = c.intersect(prefix, newer); err != nil {
		return err
	}
	item := func(e index.Entry) *kvd.Item {
		if e.Key == "" {
			return nil
		}
		return new(c.itemOf(origin.Item(e)))
	}
	last := "" // a repeated attempt continues after it
	compare := func(before, after index.View) error {
		for change, err := range index.Diff(ctx, before.Prefix(prefix).After(last), after.Prefix(prefix).After(last)) {
			if err != nil {
				return err
			}
			last = max(change.Old.Key, change.New.Key)
			if !yield(kvd.Change{Key: c.ownKey([]byte(last)), Old: item(change.Old), New: item(change.New)}, nil) {
				break
			}
		}
		return nil
	}
	return older.Read(ctx, func(before index.View) error {
		return newer.Read(ctx, func(after index.View) error { return compare(before, after) })
	})
}

// intersect returns the longer of a full prefix and that of a revision, or an error if they are disjoint.
func (c *Client) intersect(prefix string, s *revision.Snapshot) (string, error) {
	if !objecturl.Overlap(prefix, s.Prefix) {
		return "", fmt.Errorf("diff %s%s: %w in revision %s", c.Origin(), prefix, kvd.ErrNotListed, s.ID)
	}
	return max(prefix, s.Prefix), nil
}

// Revisions returns the revisions of the Client's URL and of the prefixes under it.
func (c *Client) Revisions(ctx context.Context, opts ...ReadOption) ([]kvd.RevisionInfo, error) {
	c, origin, err := c.connectOrigin(ctx, "list revisions")
	if err != nil {
		return nil, err
	}
	consistency := c.readOptions(opts).Consistency
	catalog, err := origin.Catalog(ctx, consistency)
	if err != nil {
		return nil, err
	}
	tags, _, err := origin.Tags(ctx, "", string(c.prefix), consistency)
	if err != nil {
		return nil, err
	}
	records := slices.Clone(catalog.GetRevisions())
	slices.Reverse(records)
	names := map[string][]string{} // of the tags, by revision
	for _, tag := range catalog.GetTags() {
		names[tag.GetRevision()] = append(names[tag.GetRevision()], tag.GetName())
	}
	for _, tag := range tags {
		id := tag.GetRevision().GetId()
		names[id] = append(names[id], tag.GetName())
		if revision.Find(catalog, id) == nil {
			records = append(records, tag.GetRevision())
		}
	}
	var infos []kvd.RevisionInfo
	for _, r := range records {
		if !c.overlaps(r.GetPrefix()) {
			continue
		}
		info, err := c.describeRevision(ctx, origin, r)
		if err != nil {
			return nil, err
		}
		info.Tags = append([]string{}, names[r.GetId()]...)
		infos = mergeRevision(infos, info)
	}
	return infos, nil
}

// describeRevision describes as much of r as lies under the Client's URL, or all of it if its index
// cannot be read in this namespace.
func (c *Client) describeRevision(
	ctx context.Context, origin object.Origin, r *kvdv1.Revision,
) (kvd.RevisionInfo, error) {
	info := kvd.RevisionInfo{
		ID:         r.GetId(),
		Prefix:     c.ownPrefix(r.GetPrefix()),
		Created:    object.Time(r.GetCreatedUnixMs()),
		Objects:    r.GetObjects(),
		Bytes:      r.GetBytes(),
		IndexBytes: r.GetIndexBytes(),
	}
	if r.GetIndex() == 0 || len(r.GetPrefix()) >= len(c.prefix) {
		return info, nil
	}
	narrowed, err := origin.Snapshot(r).Describe(ctx, string(c.prefix))
	if revision.Unreadable(err) {
		return info, nil
	}
	info.ID = narrowed.ID
	info.Objects = narrowed.Summary.Objects
	info.Bytes = narrowed.Summary.Bytes
	return info, err
}

// mergeRevision appends info to infos, or combines it with the element that has the same ID.
func mergeRevision(infos []kvd.RevisionInfo, info kvd.RevisionInfo) []kvd.RevisionInfo {
	i := slices.IndexFunc(infos, func(other kvd.RevisionInfo) bool { return other.ID == info.ID })
	if i < 0 {
		i = len(infos)
		infos = append(infos, info)
	}
	merged := &infos[i]
	if info.Created.Before(merged.Created) {
		merged.Created = info.Created
	}
	merged.Tags = append(merged.Tags, info.Tags...)
	slices.Sort(merged.Tags)
	merged.Tags = slices.Compact(merged.Tags)
	return infos
}

// Tag gives a name to a revision, which is named as for [Client.At], and returns its ID.
func (c *Client) Tag(ctx context.Context, name, revision string) (string, error) {
	if err := checkSize("name", name); err != nil {
		return "", fmt.Errorf("tag: %w", err)
	}
	c, origin, err := c.connectOrigin(ctx, "tag")
	if err != nil {
		return "", err
	}
	snapshot, err := c.openRevision(ctx, origin, revision, string(c.prefix), read.Linearizable)
	if err != nil {
		return "", fmt.Errorf("tag: %w", err)
	}
	if IsURL(c.cfg.Namespace) && snapshot.Prefix != string(c.prefix) {
		return "", fmt.Errorf("tag: %s%s is %w in full in revision %s, which is of %[1]s%[5]s",
			c.Origin(), c.prefix, kvd.ErrNotListed, snapshot.ID, snapshot.Prefix)
	}
	if err := c.requireInCache(ctx, origin, snapshot); err != nil {
		return "", fmt.Errorf("tag: %w", err)
	}
	listed, err := snapshot.Describe(ctx, snapshot.Prefix)
	if err != nil {
		return "", fmt.Errorf("tag: %w", err)
	}
	if listed.Summary.Objects == 0 {
		return "", fmt.Errorf("tag: revision %s of %s%s has no objects, and any that were added since are %w",
			snapshot.ID, c.Origin(), snapshot.Prefix, kvd.ErrNotListed)
	}
	req := c.tagRequest(name)
	req.Revision = snapshot.ID
	req.RevisionPrefix = []byte(snapshot.Prefix)
	var resp *kvdv1.TagResponse
	err = origin.Call(ctx, "tag", func(ctx context.Context, rpc kvdv1.RevisionsClient) (err error) {
		resp, err = rpc.Tag(ctx, req)
		return err
	})
	return resp.GetRevision(), err
}

// requireInCache makes sure that the nodes have a revision, which they may not if it comes from a file.
func (c *Client) requireInCache(ctx context.Context, origin object.Origin, s *revision.Snapshot) error {
	if len(c.files) == 0 {
		return nil
	}
	_, err := origin.Open(ctx, s.ID, s.Prefix, read.Newest)
	if errors.Is(err, kvd.ErrUnknownRevision) {
		return fmt.Errorf("%w %q: %s%s has changed since, and only the readers of a revision file know its contents; "+
			"name no revision for this operation", kvd.ErrUnknownRevision, s.ID, c.Origin(), s.Prefix)
	}
	return err
}

// DeleteTag removes a tag of the Client's URL, or returns [kvd.ErrUnknownRevision].
func (c *Client) DeleteTag(ctx context.Context, name string) error {
	if err := checkSize("name", name); err != nil {
		return fmt.Errorf("delete tag: %w", err)
	}
	c, origin, err := c.connectOrigin(ctx, "delete tag")
	if err != nil {
		return err
	}
	return origin.Call(ctx, "delete tag", func(ctx context.Context, rpc kvdv1.RevisionsClient) error {
		_, err := rpc.DeleteTag(ctx, c.tagRequest(name))
		return err
	})
}

// tagRequest replaces invalid UTF-8, which gRPC cannot send, so that the node rejects the name.
func (c *Client) tagRequest(name string) *kvdv1.TagRequest {
	return &kvdv1.TagRequest{
		NamespaceId: c.objects.Info().ID,
		Name:        strings.ToValidUTF8(name, "?"),
		Prefix:      c.prefix,
	}
}
