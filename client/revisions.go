package client

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/object"
	"github.com/kvd-io/kvd/client/internal/read"
	"github.com/kvd-io/kvd/client/internal/revision"
	"github.com/kvd-io/kvd/storage/index"
)

// At returns a view of a cache namespace that reads exactly one revision: an immutable listing of
// some prefixes of the origin. The name is a revision's ID or tag, or empty for the current one. At
// returns [ErrUnknownRevision] if there is no such revision.
//
// Gets, listings and readers of the view see the revision's keys and versions, whatever happens to
// the origin. An object that was replaced or deleted, and is not cached, is [ErrChanged], unless the
// revision has a tag and the origin has kept that version; see [Client.Versioning].
// A key outside the listed prefixes is [ErrNotListed], and so is a prefix of which the revision lists
// only a part. A revision does not fix attributes: if the same bytes were written to a key more than
// once, the view may report the content type and metadata of any of those writes.
//
// The view shares c's connections and caches. It is valid until c is closed, and its own Close does
// nothing. Using it keeps the revision from being collected. It needs no quorum. At needs one only for
// a tag or the current revision if the consistency is Linearizable, and by default for the current
// revision of a writable namespace.
func (c *Client) At(ctx context.Context, name string, opts ...ReadOption) (*Client, error) {
	c, err := c.connect(ctx)
	if err != nil {
		return nil, err
	}
	origin, err := c.objects.Origin("open revision")
	if err != nil {
		return nil, err
	}
	consistency := c.consistency(opts, read.Newest)
	if name == "" {
		consistency = c.readOptions(opts).Consistency
	}
	snapshot, err := c.openRevision(ctx, origin, name, consistency)
	if err != nil {
		return nil, err
	}
	view := *c
	view.objects = origin.At(snapshot)
	view.revision = snapshot.ID
	return &view, nil
}

// Revision returns the ID of the revision that a view from [Client.At] reads. It returns "" for a
// Client from [Dial], which follows the current revision.
func (c *Client) Revision() string { return c.revision }

// Listing numbers the objects with one prefix in one revision, from zero and in key order. It reads
// the revision's index as needed, so its size and the time to open it do not depend on the number of
// objects. It is safe for concurrent use.
type Listing struct {
	client   *Client
	origin   object.Origin
	snapshot *revision.Snapshot
	prefix   string
	summary  index.Summary
}

// Listing opens the listing of a prefix in a cache namespace. Like [Client.List], it first lists the
// origin if the current revision does not cover the prefix. If c is a view of one revision, Listing
// instead returns [ErrNotListed], even if that revision lists a part of the prefix.
//
// To open the same listing in another process, pass its Revision to [Client.At].
func (c *Client) Listing(ctx context.Context, prefix []byte, opts ...ReadOption) (*Listing, error) {
	c, err := c.connect(ctx)
	if err != nil {
		return nil, err
	}
	origin, err := c.objects.Origin("list")
	if err != nil {
		return nil, err
	}
	prefix = c.fullPrefix(prefix)
	snapshot, err := origin.Listed(ctx, prefix, c.readOptions(opts).Consistency)
	if err != nil {
		return nil, err
	}
	l := &Listing{client: c, origin: origin, snapshot: snapshot, prefix: string(prefix)}
	err = l.read(ctx, func(view index.View) error {
		array, err := view.Array(ctx)
		l.summary = array.Summary
		return err
	})
	if err != nil {
		return nil, err
	}
	return l, nil
}

func (l *Listing) read(ctx context.Context, f func(index.View) error) error {
	l.snapshot.Hold()
	return l.snapshot.Read(ctx, func(view index.View) error { return f(view.Prefix(l.prefix)) })
}

// Revision returns the ID of the listing's revision. It is empty if the prefix has no objects and
// nothing else is listed.
func (l *Listing) Revision() string { return l.snapshot.ID }

// Len returns the number of objects.
func (l *Listing) Len() int64 { return l.summary.Objects }

// Size returns the total size of the objects in bytes.
func (l *Listing) Size() int64 { return l.summary.Bytes }

// Digest returns a hash of the objects' keys, sizes and versions. Unlike Revision, it does not
// depend on other prefixes, so it is what two readers compare to check that they have one dataset.
func (l *Listing) Digest() string { return l.summary.Digest() }

// Skipped describes the names with the prefix that the origin had, but that the listing lacks. Unless its
// Count is zero, the listing is not the whole dataset.
func (l *Listing) Skipped(ctx context.Context) (Skipped, error) {
	skipped := Skipped{Count: l.summary.Skipped}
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

// Items returns the objects at the given positions, for use with [Client.GetMany]. It returns
// [ErrInvalid] for a position that is negative or not less than Len.
func (l *Listing) Items(ctx context.Context, positions []int64) ([]Item, error) {
	if i := slices.IndexFunc(positions, func(p int64) bool { return p < 0 || p >= l.Len() }); i >= 0 {
		return nil, fmt.Errorf("list: %w: position %d is outside a listing of %d objects", ErrInvalid, positions[i], l.Len())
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
	items := make([]Item, len(entries))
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

// Change is a difference between two revisions. Old is nil if the object was added, and New is nil
// if it was removed.
type Change struct {
	Key      []byte
	Old, New *Item
}

// Diff iterates over the objects with the prefix that differ between two revisions, in key order,
// stopping after the first error. The revisions are named as for [Client.At]. Its cost depends on
// the number of changes rather than on the size of the revisions.
func (c *Client) Diff(ctx context.Context, from, to string, prefix []byte) iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		if err := c.diff(ctx, from, to, string(prefix), yield); err != nil {
			yield(Change{}, err)
		}
	}
}

func (c *Client) diff(ctx context.Context, from, to, prefix string, yield func(Change, error) bool) error {
	c, err := c.connect(ctx)
	if err != nil {
		return err
	}
	prefix = string(c.prefix) + prefix
	origin, err := c.objects.Origin("diff")
	if err != nil {
		return err
	}
	consistency := c.readOptions(nil).Consistency
	older, err := c.openRevision(ctx, origin, from, consistency)
	if err != nil {
		return err
	}
	newer, err := c.openRevision(ctx, origin, to, consistency)
	if err != nil {
		return err
	}
	item := func(e index.Entry) *Item {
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
			if !yield(Change{Key: c.ownKey([]byte(last)), Old: item(change.Old), New: item(change.New)}, nil) {
				break
			}
		}
		return nil
	}
	return older.Read(ctx, func(before index.View) error {
		return newer.Read(ctx, func(after index.View) error { return compare(before, after) })
	})
}

// RevisionInfo describes a revision.
type RevisionInfo struct {
	ID       string    `json:"id"`
	Current  bool      `json:"current"`
	Tags     []string  `json:"tags"`
	Prefixes []string  `json:"prefixes"` // the listed ones, except those inside another
	Created  time.Time `json:"created"`
	Objects  int64     `json:"objects"`
	Bytes    int64     `json:"bytes"`
	// IndexBytes is the size of one replica of the revision's indexes, which it may share with others.
	IndexBytes int64 `json:"index_bytes"`
}

// Revisions returns the revisions of a cache namespace, starting with the one that was current last.
func (c *Client) Revisions(ctx context.Context, opts ...ReadOption) ([]RevisionInfo, error) {
	catalog, err := c.catalog(ctx, "list revisions", c.readOptions(opts).Consistency)
	var infos []RevisionInfo
	for _, r := range slices.Backward(catalog.GetRevisions()) {
		infos = append(infos, describeRevision(catalog, r))
	}
	return infos, err
}

func describeRevision(catalog *kvdv1.Catalog, r *kvdv1.Revision) RevisionInfo {
	info := RevisionInfo{
		ID: r.GetId(), Current: r.GetId() == catalog.GetHead().GetRevision(), Tags: []string{},
		Created: object.Time(r.GetCreatedUnixMs()), Objects: r.GetObjects(), Bytes: r.GetBytes(),
	}
	for name, id := range catalog.GetTags() {
		if id == r.GetId() {
			info.Tags = append(info.Tags, name)
		}
	}
	slices.Sort(info.Tags)
	counted := map[uint64]bool{}
	for _, p := range revision.PartsOf(catalog, r) {
		prefix := string(p.GetPrefix())
		if len(info.Prefixes) == 0 || !strings.HasPrefix(prefix, info.Prefixes[len(info.Prefixes)-1]) {
			info.Prefixes = append(info.Prefixes, prefix)
		}
		if !counted[p.GetIndex()] {
			counted[p.GetIndex()] = true
			info.IndexBytes += p.GetIndexBytes()
		}
	}
	return info
}

// ListingInfo describes the latest listing of a prefix, whether or not it found a change.
type ListingInfo struct {
	Prefix  string    `json:"prefix"`
	Listed  time.Time `json:"listed"`  // when it began
	Skipped int64     `json:"skipped"` // names in the origin that are not valid keys
}

// Listings returns the listings that make up the current revision, in order of their prefixes.
func (c *Client) Listings(ctx context.Context, opts ...ReadOption) ([]ListingInfo, error) {
	catalog, err := c.catalog(ctx, "list prefixes", c.readOptions(opts).Consistency)
	var infos []ListingInfo
	for _, l := range catalog.GetListings() {
		infos = append(infos,
			ListingInfo{Prefix: string(l.GetPrefix()), Listed: object.Time(l.GetStartedUnixMs()), Skipped: l.GetSkipped()})
	}
	return infos, err
}

// Tag gives a name to a revision, which is named as for [Client.At], and returns its ID. A tagged
// revision is never collected. A tag does not move: Tag returns [ErrAlreadyExists] if the name
// belongs to another revision, and [ErrInvalidTag] if it is not valid. It requires write permission.
//
// A Client of a URL returns [ErrNotListed] unless the revision lists all of that URL, because jobs could
// not read the tag. The name of a namespace does not say what jobs will read, so any revision will do.
func (c *Client) Tag(ctx context.Context, name, revision string) (string, error) {
	c, err := c.connect(ctx)
	if err != nil {
		return "", err
	}
	revision, err = c.revisionToTag(ctx, revision)
	if err != nil {
		return "", fmt.Errorf("tag: %w", err)
	}
	var resp *kvdv1.TagResponse
	err = c.changeCatalog(ctx, "tag", func(ctx context.Context, rpc kvdv1.RevisionsClient) (err error) {
		resp, err = rpc.Tag(ctx, c.tagRequest(name, revision))
		return err
	})
	return resp.GetRevision(), err
}

// revisionToTag checks that a revision lists all of the Client's URL, if it has one, and returns its ID or name.
func (c *Client) revisionToTag(ctx context.Context, revision string) (string, error) {
	if !IsURL(c.cfg.Namespace) {
		return revision, nil
	}
	view, err := c.At(ctx, revision, WithConsistency(Linearizable))
	if err != nil {
		return "", err
	}
	_, err = view.Listing(ctx, nil)
	if errors.Is(err, ErrNotListed) {
		return "", fmt.Errorf("%s%s is %w in full in revision %s",
			c.Origin(), c.prefix, ErrNotListed, view.Revision())
	}
	return view.Revision(), err
}

// Versioning says whether tagged revisions stay readable after their objects are replaced or deleted.
type Versioning struct {
	// Enabled means that the origin keeps such versions until its own rules expire them, and that the
	// node can read them.
	Enabled bool `json:"enabled"`
	// Doubt, if not empty, says why the node cannot confirm or rule that out, and gives a remedy.
	Doubt string `json:"doubt,omitempty"`
}

// Warning returns what the creator of a tag should be told, or "" if versioning is enabled.
func (v Versioning) Warning() string {
	switch {
	case v.Enabled:
		return ""
	case v.Doubt != "":
		return "the tag may not keep its bytes if objects are replaced or deleted: " + v.Doubt
	}
	return "the bucket has no versioning, so the tag does not keep the bytes of objects that are replaced or deleted"
}

// Versioning has a node ask the origin of a cache namespace. It requires write permission.
func (c *Client) Versioning(ctx context.Context) (Versioning, error) {
	c, err := c.connect(ctx)
	if err != nil {
		return Versioning{}, err
	}
	origin, err := c.objects.Origin("get versioning")
	if err != nil {
		return Versioning{}, err
	}
	resp, err := origin.Versioning(ctx)
	return Versioning{Enabled: resp.GetEnabled(), Doubt: resp.GetDoubt()}, err
}

// DeleteTag removes a tag, or returns [ErrUnknownRevision]. It requires write permission.
func (c *Client) DeleteTag(ctx context.Context, name string) error {
	c, err := c.connect(ctx)
	if err != nil {
		return err
	}
	return c.changeCatalog(ctx, "delete tag", func(ctx context.Context, rpc kvdv1.RevisionsClient) error {
		_, err := rpc.DeleteTag(ctx, c.tagRequest(name, ""))
		return err
	})
}

// tagRequest replaces invalid UTF-8, which gRPC cannot send, so that the node rejects the name.
func (c *Client) tagRequest(name, revision string) *kvdv1.TagRequest {
	return &kvdv1.TagRequest{
		NamespaceId: c.cluster.Namespace().ID,
		Name:        strings.ToValidUTF8(name, "?"),
		Revision:    strings.ToValidUTF8(revision, "?"),
	}
}

func (c *Client) catalog(ctx context.Context, op string, consistency read.Consistency) (*kvdv1.Catalog, error) {
	c, err := c.connect(ctx)
	if err != nil {
		return nil, err
	}
	origin, err := c.objects.Origin(op)
	if err != nil {
		return nil, err
	}
	return origin.Catalog(ctx, consistency)
}

func (c *Client) changeCatalog(
	ctx context.Context, op string, rpc func(context.Context, kvdv1.RevisionsClient) error,
) error {
	origin, err := c.objects.Origin(op)
	if err != nil {
		return err
	}
	return origin.Call(ctx, op, rpc)
}
