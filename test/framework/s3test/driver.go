package s3test

import (
	"bytes"
	"cmp"
	"context"
	"io"
	"strings"
	"time"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// An Op is a kind of request.
type Op int

// The kinds of requests. OpRead is any request for an object's data or description.
const (
	OpRead Op = iota
	OpList
	OpPut
	OpDelete
	OpCreateUpload
	OpPutPart
	OpComplete
	OpAbort
)

// A Request is on its way from a driver to a [Memory].
type Request struct {
	Op       Op
	Key      string // in the bucket; for a listing, the prefix
	Size     int    // bytes of data that the request carries
	UploadID string
	Part     int // the number of the part in OpPutPart
	// Object is the object or part that the request writes, or creates an upload for. A [Route] may set
	// its ETag, ModTime and WriteID. The bucket chooses the first two otherwise.
	Object *Object
}

// A Route carries a request to the bucket by calling serve. It may delay or fail the request or its
// response.
type Route func(ctx context.Context, r Request, serve func() error) error

// Store returns the bucket as the store s3://name/, whose drivers are those of [Memory.Driver].
func (m *Memory) Store(name string, route Route) origin.Store {
	locate := func(path string) origin.Location {
		return origin.Location{Bucket: name, Prefix: strings.TrimPrefix(path+"/", "/")}
	}
	open := func(path string) (origin.Driver, error) { return m.Driver(locate(path).Prefix, route), nil }
	return origin.Store{URL: "s3://" + name + "/", Open: open, Locate: locate}
}

// Driver returns a driver for the keys with a prefix. Its requests take the route, unless that is nil.
// It needs no sockets, so it works in virtual time. Unlike the driver for S3, it reads only current
// versions, lists in one page, and does not report [origin.ErrEmpty].
func (m *Memory) Driver(prefix string, route Route) origin.Driver {
	return driver{bucket: m, prefix: prefix, route: route}
}

// Usage is the work that a [Memory] has done for its drivers.
type Usage struct {
	Requests      int
	DeleteMarkers int // that listings have skipped
}

// Usage returns the usage of a top-level directory, such as "data", or of the bucket if dir is empty.
func (m *Memory) Usage(dir string) Usage {
	m.changing.Lock()
	defer m.changing.Unlock()
	return m.usage[dir]
}

// charge adds to the usage for a key. It requires m.changing.
func (m *Memory) charge(key string, work Usage) {
	if m.usage == nil {
		m.usage = map[string]Usage{}
	}
	add := func(dir string) {
		m.usage[dir] = Usage{m.usage[dir].Requests + work.Requests, m.usage[dir].DeleteMarkers + work.DeleteMarkers}
	}
	add("")
	if dir, _, _ := strings.Cut(key, "/"); dir != "" {
		add(dir)
	}
}

type driver struct {
	bucket *Memory
	prefix string
	route  Route
}

// send routes a request whose key is relative to the driver. serve runs atomically, and gets the key in
// the bucket.
func (d driver) send(ctx context.Context, r Request, serve func(key string) error) error {
	r.Key = d.prefix + r.Key
	atomically := func() error {
		d.bucket.changing.Lock()
		defer d.bucket.changing.Unlock()
		d.bucket.charge(r.Key, Usage{Requests: 1})
		return serve(r.Key)
	}
	if d.route != nil {
		return d.route(ctx, r, atomically)
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	return atomically()
}

func (driver) Close() error                  { return nil }
func (driver) Prepare(context.Context) error { return nil }

func (d driver) describe(obj Object) origin.Object {
	return origin.Object{
		Key:        strings.TrimPrefix(obj.Key, d.prefix),
		Size:       obj.Size,
		Version:    obj.ETag,
		ModTime:    obj.ModTime,
		Attributes: obj.Attributes,
	}
}

// get returns an object, which must have the given version unless that is empty.
func (d driver) get(ctx context.Context, key, version string) (obj Object, err error) {
	err = d.send(ctx, Request{Op: OpRead, Key: key}, func(key string) error {
		current, ok := d.bucket.Get(key)
		if !ok {
			return origin.ErrNotFound
		}
		if version != "" && version != current.ETag {
			return origin.ErrChanged
		}
		obj = current
		return nil
	})
	return obj, err
}

func (d driver) Stat(ctx context.Context, key string) (origin.Object, error) {
	obj, err := d.get(ctx, key, "")
	return d.describe(obj), err
}

func (d driver) Inspect(ctx context.Context, key string) (origin.Object, string, error) {
	obj, err := d.get(ctx, key, "")
	return d.describe(obj), obj.WriteID, err
}

func (d driver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	obj, err := d.get(ctx, r.Key, r.Version)
	if err != nil {
		return origin.Object{}, nil, err
	}
	var data bytes.Buffer
	start := min(r.Offset, obj.Size)
	err = obj.WriteRange(&data, start, min(r.Length, obj.Size-start))
	return d.describe(obj), io.NopCloser(&data), err
}

func (d driver) List(ctx context.Context, q origin.Query) (page origin.Page, err error) {
	after := d.prefix + q.After
	delimiter := ""
	if q.Shallow {
		delimiter = "/"
	}
	err = d.send(ctx, Request{Op: OpList, Key: q.Prefix}, func(prefix string) error {
		d.bucket.charge(prefix, Usage{DeleteMarkers: d.bucket.countDeleteMarkers(prefix, after)})
		for e := range entries(d.bucket, prefix, delimiter, after) {
			obj := d.describe(e.Object)
			obj.IsDir = e.isPrefix
			obj.Attributes = ""
			if obj.Key > q.After {
				page.Objects = append(page.Objects, obj)
			}
		}
		return nil
	})
	return page, err
}

// draft returns the fields of an object that its writer chooses.
func draft(w origin.Write) *Object {
	attributes := layout.Attributes{ContentType: w.ContentType, Metadata: w.Metadata, Headers: w.Headers}
	return &Object{WriteID: w.ID, Attributes: string(attributes.Encode())}
}

// fill completes a draft with the key and data of contents, and with what the route has left open.
func (o *Object) fill(contents Object) {
	o.Key = contents.Key
	o.Size = contents.Size
	o.WriteRange = contents.WriteRange
	o.ETag = cmp.Or(o.ETag, contents.ETag)
	o.ModTime = cmp.Or(o.ModTime, time.Now())
}

// holds reports whether the condition of w holds for a key in the bucket.
func (d driver) holds(w origin.Write, key string) bool {
	_, ok := d.bucket.checkCondition(key, w.Replaces, w.Replaces == "")
	return ok
}

// publish stores a draft with its contents if w's condition holds. It requires the bucket's changing.
func (d driver) publish(w origin.Write, obj *Object, contents Object) error {
	if !d.holds(w, contents.Key) && !w.Unconditional {
		return origin.ErrChanged
	}
	obj.fill(contents)
	d.bucket.store(*obj)
	return nil
}

func (d driver) Put(ctx context.Context, w origin.Write, payload *origin.Payload) (string, error) {
	data, err := io.ReadAll(payload.Open())
	if err != nil {
		return "", err
	}
	r := Request{Op: OpPut, Key: w.Key, Size: len(data), Object: draft(w)}
	err = d.send(ctx, r, func(key string) error { return d.publish(w, r.Object, objectOf(key, data)) })
	if err != nil {
		return "", err // the route may still be delivering the request
	}
	return r.Object.ETag, nil
}

func (d driver) Delete(ctx context.Context, w origin.Write) error {
	return d.send(ctx, Request{Op: OpDelete, Key: w.Key}, func(key string) error {
		if _, ok := d.bucket.checkCondition(key, w.Replaces, false); !ok && !w.Unconditional {
			return origin.ErrChanged
		}
		d.bucket.remove(key)
		return nil
	})
}

func (d driver) CreateUpload(ctx context.Context, w origin.Write) (id string, err error) {
	err = d.send(ctx, Request{Op: OpCreateUpload, Key: w.Key, Object: draft(w)}, func(key string) error {
		id = d.bucket.createUpload(key, nil)
		return nil
	})
	return id, err
}

// sendToUpload is like send for a request that needs an upload which has not ended.
func (d driver) sendToUpload(ctx context.Context, u origin.Upload, r Request, serve func(*upload) error) error {
	r.Key = u.Key
	r.UploadID = u.ID
	return d.send(ctx, r, func(key string) error {
		stored := d.bucket.uploads[u.ID]
		if stored == nil || stored.key != key {
			return origin.ErrNoUpload
		}
		return serve(stored)
	})
}

func (d driver) putPart(ctx context.Context, u origin.Upload, number int, contents Object) (string, error) {
	r := Request{Op: OpPutPart, Size: int(contents.Size), Part: number, Object: &Object{}}
	err := d.sendToUpload(ctx, u, r, func(stored *upload) error {
		r.Object.fill(contents)
		stored.parts[number] = *r.Object
		return nil
	})
	return r.Object.ETag, err
}

func (d driver) PutPart(ctx context.Context, u origin.Upload, p origin.Part, payload *origin.Payload) (string, error) {
	data, err := io.ReadAll(payload.Open())
	if err != nil {
		return "", err
	}
	return d.putPart(ctx, u, p.Number, objectOf("", data))
}

func (d driver) CopyPart(ctx context.Context, u origin.Upload, p origin.Part, source origin.Range) (string, error) {
	obj, err := d.get(ctx, source.Key, source.Version)
	if err != nil {
		return "", err
	}
	return d.putPart(ctx, u, p.Number, obj.slice(source.Offset, source.Offset+source.Length))
}

func (d driver) Complete(ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part) (string, error) {
	r := Request{Op: OpComplete, Object: draft(w)}
	err := d.sendToUpload(ctx, u, r, func(stored *upload) error {
		var contents []Object
		for _, p := range parts {
			part, ok := stored.parts[p.Number]
			if !ok || part.ETag != p.Tag {
				return origin.ErrNoUpload
			}
			contents = append(contents, part)
		}
		if stored.overtaken && d.holds(w, stored.key) && !w.Unconditional {
			return origin.ErrOvertaken
		}
		if err := d.publish(w, r.Object, concatenate(stored.key, contents)); err != nil {
			return err
		}
		delete(d.bucket.uploads, u.ID)
		return nil
	})
	return r.Object.ETag, err
}

func (d driver) Abort(ctx context.Context, u origin.Upload) error {
	return d.sendToUpload(ctx, u, Request{Op: OpAbort}, func(*upload) error {
		delete(d.bucket.uploads, u.ID)
		return nil
	})
}
