package cloud

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"path"
	"slices"
	"strings"

	"github.com/zeebo/xxh3"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// The multipart uploads of GCS cannot be conditional (https://cloud.google.com/storage/docs/request-preconditions),
// so an upload is a set of temporary objects that are composed into the final one. Its ID is their
// common prefix, and a part's tag is the name of its object under that prefix.
//
// One request composes at most 32 objects, so a larger upload is a tree. Its inner nodes are groups,
// which are temporary objects with a run of parts. Only the request for the root is visible.
//
// Each request has GCS delete its sources. Unlike separate deletes, that is exempt from soft delete,
// versioning and early deletion fees (https://cloud.google.com/storage/docs/composing-objects). It also
// means that a request cannot be repeated. The tree and its names therefore depend only on the parts,
// and each attempt, on whichever node, composes only the groups that are still needed.
//
// GCS composes only sources that have the storage class of the destination, so the temporary objects
// get the class of the final one. They hold the same data, so they get its encryption key too. Any node
// can send a part and knows only the upload's ID, which therefore has both, as in
//
//	.kvd-uploads/RANDOM,NEARLINE,projects%2Fp%2FcryptoKeys%2Fk,
//
// The ID does not end in a slash, because a bucket with a hierarchical namespace would keep a folder
// for each upload after its objects are gone.
//
// A multipart upload to a hidden name, followed by a move, would need fewer requests. It was
// rejected because the emulator that the tests use supports neither.

const (
	maxComposeSources = 32
	// composeConcurrency is the number of one node's children that are composed at once.
	composeConcurrency = 16
	groupPrefix        = "group-"
)

// errMixedClasses means that a source of a composition has another storage class than the destination.
// For example, a lifecycle rule may have changed the class of a part.
var errMixedClasses = explain(origin.ErrNoUpload, "its parts do not have the storage class of the object")

// A gcsComposition is a request to concatenate at most maxComposeSources objects.
type gcsComposition struct {
	Destination   gcsResource `json:"destination"`
	Sources       []gcsSource `json:"sourceObjects"`
	DeleteSources bool        `json:"deleteSourceObjects,omitempty"`
}

// gcsSource is an object to be composed. Without a generation, it is the current one.
type gcsSource struct {
	Name       string `json:"name"`
	Generation string `json:"generation,omitempty"`
}

// compositionOf returns the request that replaces the children of a run of parts with one object.
func compositionOf(destination gcsResource, u origin.Upload, run []origin.Part) gcsComposition {
	c := gcsComposition{Destination: destination, DeleteSources: true}
	for _, child := range childrenOf(run) {
		c.Sources = append(c.Sources, gcsSource{Name: temporaryName(u, child)})
	}
	return c
}

func (c gcsComposition) hasSource(obj origin.Object) bool {
	return slices.Contains(c.Sources, gcsSource{Name: obj.Key})
}

// childrenOf divides a run of parts into at most maxComposeSources runs. It keeps the tree as low as
// possible, and leaves as many parts by themselves as that allows.
func childrenOf(run []origin.Part) (children [][]origin.Part) {
	longest := 1
	for longest*maxComposeSources < len(run) {
		longest *= maxComposeSources
	}
	for len(run) > 0 {
		further := maxComposeSources - len(children) - 1
		n := max(1, min(longest, len(run)-further))
		children = append(children, run[:n])
		run = run[n:]
	}
	return children
}

// temporaryName returns the name of the object that holds a run of parts.
func temporaryName(u origin.Upload, run []origin.Part) string {
	if len(run) == 1 {
		return u.ID + run[0].Tag
	}
	var tags []byte
	for _, p := range run {
		tags = fmt.Appendln(tags, p.Tag)
	}
	return fmt.Sprintf("%s%s%x", u.ID, groupPrefix, xxh3.Hash128(tags).Bytes())
}

func (b *gcsBucket) compose(ctx context.Context, c gcsComposition, query url.Values) (string, error) {
	body, err := json.Marshal(c)
	if err != nil {
		return "", err
	}
	address := b.address(c.Destination.Name) + "/compose?" + c.Destination.encode(query)
	return b.post(ctx, address, "application/json", bytes.NewReader(body), int64(len(body)))
}

func (*gcsBucket) createUpload(_ context.Context, w origin.Write, uploadDir string) (string, error) {
	key := url.QueryEscape(w.Headers[layout.EncryptionKey])
	return fmt.Sprintf("%s%s,%s,%s,", uploadDir, rand.Text(), gcsStorageClass(w), key), nil
}

// temporaryResource describes the temporary object of an upload that has a name.
func temporaryResource(u origin.Upload, name string) gcsResource {
	resource := gcsResource{Name: name}
	_, id := path.Split(u.ID)
	if fields := strings.Split(id, ","); len(fields) > 2 {
		resource.StorageClass = fields[1]
		resource.kmsKey, _ = url.QueryUnescape(fields[2]) // createUpload has escaped it
	}
	return resource
}

func (b *gcsBucket) putPart(ctx context.Context, u origin.Upload, p origin.Part, data *origin.Payload) (string, error) {
	name := fmt.Sprint("part-", p.Number)
	_, err := b.insert(ctx, temporaryResource(u, u.ID+name), url.Values{}, data)
	return name, err
}

// copyPart composes a part from all of the source, which moves no data. It fails if the source has another
// storage class than the upload, and the caller then sends the bytes.
func (b *gcsBucket) copyPart(
	ctx context.Context, u origin.Upload, _ origin.Part, source origin.Range,
) (string, error) {
	const name = "copy"
	c := gcsComposition{
		Destination: temporaryResource(u, u.ID+name),
		Sources:     []gcsSource{{source.Key, source.Version}},
	}
	_, err := b.compose(ctx, c, url.Values{})
	return name, err
}

// assemble leaves the root's children as the only objects of an upload that needs groups.
func (b *gcsBucket) assemble(ctx context.Context, u origin.Upload, parts []origin.Part) error {
	if err := checkUploadID(u); err != nil || len(parts) <= maxComposeSources {
		return err
	}
	groups, err := b.listAll(ctx, u.ID+groupPrefix)
	if err != nil {
		return err
	}
	if len(missingGroups(u, parts, groups)) == 0 {
		return nil
	}
	if err := b.composeChildren(ctx, u, parts, groups); err != nil {
		return uploadError(err)
	}
	// A part remains if it was sent again after its group had been composed.
	remaining, err := b.listAll(ctx, u.ID)
	if err != nil {
		return err
	}
	root := compositionOf(gcsResource{}, u, parts)
	return b.deleteAll(ctx, slices.DeleteFunc(remaining, root.hasSource))
}

// missingGroups returns those children of a run of parts that have yet to be composed.
func missingGroups(u origin.Upload, run []origin.Part, existing []origin.Object) [][]origin.Part {
	return slices.DeleteFunc(childrenOf(run), func(child []origin.Part) bool {
		name := temporaryName(u, child)
		return len(child) == 1 || slices.ContainsFunc(existing, func(obj origin.Object) bool { return obj.Key == name })
	})
}

// composeChildren composes the missing groups below a run of parts, from the bottom up.
func (b *gcsBucket) composeChildren(
	ctx context.Context, u origin.Upload, run []origin.Part, existing []origin.Object,
) error {
	var requests errgroup.Group
	requests.SetLimit(composeConcurrency)
	for _, child := range missingGroups(u, run, existing) {
		requests.Go(func() error {
			name := temporaryName(u, child)
			err := b.composeChildren(ctx, u, child, existing)
			if err == nil {
				_, err = b.compose(ctx, compositionOf(temporaryResource(u, name), u, child), url.Values{})
			}
			if errors.Is(err, origin.ErrNotFound) {
				// A delayed request of an earlier attempt may have composed the group.
				_, _, err = b.head(ctx, name, "")
			}
			return err
		})
	}
	return requests.Wait()
}

func (b *gcsBucket) complete(
	ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part,
) (string, error) {
	if err := b.assemble(ctx, u, parts); err != nil {
		return "", origin.Answered(err)
	}
	root := compositionOf(resourceOf(w), u, parts)
	version, err := b.compose(ctx, root, ifGeneration(w))
	if err != nil {
		return "", uploadError(err)
	}
	// A service that imitates GCS may keep the sources. While they exist, a delayed request could compose
	// them again, so the caller must return to them after an error.
	remaining, err := b.listAll(ctx, u.ID)
	if err == nil {
		err = b.deleteAll(ctx, remaining)
	}
	if err != nil {
		return "", fmt.Errorf("%w: remove the parts: %v", origin.ErrUnavailable, err)
	}
	if w.PartsDeleted != nil && slices.ContainsFunc(remaining, root.hasSource) {
		w.PartsDeleted()
	}
	return version, nil
}

func (b *gcsBucket) abort(ctx context.Context, u origin.Upload) error {
	if err := checkUploadID(u); err != nil {
		return err
	}
	objects, err := b.listAll(ctx, u.ID)
	if err != nil {
		return err
	}
	return b.deleteAll(ctx, objects)
}

// checkUploadID makes sure that no object outside the upload directory is taken for a temporary one.
func checkUploadID(u origin.Upload) error {
	if !strings.Contains(u.ID, origin.UploadDir+"/") {
		return origin.ErrNoUpload
	}
	return nil
}

// listAll returns the objects that have a prefix.
func (b *gcsBucket) listAll(ctx context.Context, prefix string) (objects []origin.Object, _ error) {
	var at cursor
	for {
		page, token, err := b.list(ctx, origin.Query{Prefix: prefix}, at.token, listPageSize)
		if err != nil {
			return nil, err
		}
		for _, obj := range page {
			if strings.HasPrefix(obj.Key, prefix) {
				objects = append(objects, obj)
			}
		}
		if token == "" {
			return objects, nil
		}
		if at, err = at.advance(token); err != nil {
			return nil, err
		}
	}
}

// deleteAll deletes objects by their generations, so that a bucket with versioning does not keep them.
func (b *gcsBucket) deleteAll(ctx context.Context, objects []origin.Object) error {
	var requests errgroup.Group
	requests.SetLimit(maxComposeSources)
	for _, obj := range objects {
		requests.Go(func() error {
			err := b.sendDelete(ctx, obj.Key, url.Values{"generation": {obj.Version}})
			if errors.Is(err, origin.ErrNotFound) {
				return nil
			}
			return err
		})
	}
	return requests.Wait()
}
