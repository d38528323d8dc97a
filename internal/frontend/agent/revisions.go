//go:build linux

package agent

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/outage"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// resolve responds with a reference to a revision. The request's fields are its name and a prefix.
func (c *conn) resolve(ctx context.Context) error {
	_, ref, err := c.openRevision(ctx, string(c.req.field(0)), string(c.req.field(1)))
	c.resp.Result = ref.String()
	return err
}

// saveRevision writes a revision file, and responds with the revision's ID. The request's fields are
// the file's path or URL and a prefix, which by default is that of the request's revision.
func (c *conn) saveRevision(ctx context.Context) error {
	store, err := c.backend.fileStore()
	if err != nil {
		return err
	}
	prefix := c.req.field(1)
	if len(prefix) == 0 {
		prefix = c.client.RevisionPrefix()
	}
	listing, err := c.openListing(ctx, prefix)
	if err != nil {
		return err
	}
	c.resp.Result = listing.Revision()
	return store.Save(ctx, c.client, listing, string(c.req.field(0)))
}

// revisions responds with the fields of the Python class kvd.Revision for each revision.
func (c *conn) revisions(ctx context.Context) error {
	infos, err := c.client.Revisions(ctx, core.WithConsistency(c.req.consistency))
	revisions := []map[string]any{}
	for _, r := range infos {
		revisions = append(revisions, map[string]any{
			"id": r.ID, "tags": r.Tags, "prefix": r.Prefix,
			"created": r.Created.UnixMilli(), "objects": r.Objects, "bytes": r.Bytes, "index_bytes": r.IndexBytes,
		})
	}
	c.resp.Result = revisions
	return err
}

// tag gives the name in the request's first field to the revision in the second, and responds with
// the revision's ID and any warnings.
func (c *conn) tag(ctx context.Context) error {
	view, _, err := c.openRevision(ctx, string(c.req.field(1)), "")
	if err != nil {
		return err
	}
	ctx, cancel := outage.WithTimeout(ctx, c.req.timeout)
	defer cancel()
	name := string(c.req.field(0))
	id, err := view.Tag(ctx, name, view.Revision())
	if err != nil {
		return err
	}
	warnings := c.client.AmbiguityWarnings(ctx, name)
	versioning, err := c.client.Versioning(ctx)
	if err != nil { // the tag exists all the same
		versioning.Doubt = err.Error()
	}
	if warning := versioning.Warning(); warning != "" {
		warnings = append(warnings, warning)
	}
	c.resp.Result = map[string]any{"revision": id, "warnings": warnings}
	return nil
}

func (c *conn) deleteTag(ctx context.Context) error {
	return c.client.DeleteTag(ctx, string(c.req.field(0)))
}

// diff responds with two items for each change, the old one and the new one. An absent item has an
// empty key. The request's fields are the names of two revisions and a prefix.
func (c *conn) diff(ctx context.Context) error {
	store, err := c.backend.fileStore()
	if err != nil {
		return err
	}
	for change, err := range store.Diff(ctx, c.client, string(c.req.field(0)), string(c.req.field(1)), c.req.field(2)) {
		if err != nil {
			return err
		}
		c.resp.appendItem(*cmp.Or(change.Old, &kvd.Item{}), nil)
		c.resp.appendItem(*cmp.Or(change.New, &kvd.Item{}), nil)
		if len(c.resp.buf) < partSize {
			continue
		}
		if err := c.sendPart(); err != nil {
			return err
		}
	}
	return nil
}

// warm warms the prefix in the request's first field. The result of each part of the response
// is the job's latest state.
func (c *conn) warm(ctx context.Context) error {
	var args struct {
		MeasureOnly    bool          `json:"measure_only"`
		BytesPerSecond int64         `json:"bytes_per_second"`
		Wait           time.Duration // zero to wait until the job has finished
	}
	if err := c.req.decodeArgs(&args); err != nil {
		return err
	}
	ctx, cancel := withWait(ctx, args.Wait)
	defer cancel()
	progress := func(job kvd.Job) {
		c.resp.Result = jobFields(job)
		_ = c.sendPart() // if the client has disconnected, ctx ends
	}
	job, err := c.client.Warm(ctx, c.req.field(0), kvd.WarmOptions{
		BytesPerSecond: args.BytesPerSecond, MeasureOnly: args.MeasureOnly, Progress: progress,
	})
	if err != nil && ctx.Err() != nil && job.ID != "" {
		return fmt.Errorf("warm: %w; job %s continues, see kvctl jobs URL", ctx.Err(), job.ID)
	}
	c.resp.Result = jobFields(job)
	return err
}

// jobFields returns the fields of the Python class kvd.Job.
func jobFields(j kvd.Job) map[string]any {
	return map[string]any{
		"id": j.ID, "revision": j.Revision, "objects": j.Objects, "bytes": j.Bytes, "skipped": j.Skipped,
		"total_objects": j.TotalObjects, "total_bytes": j.TotalBytes, "failed": j.Failed,
		"fetched_bytes": j.FetchedBytes, "cached_bytes": j.CachedBytes, "pending_uploads": j.PendingUploads,
	}
}
