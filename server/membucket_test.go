package server

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/origin"
)

// A MemBucket is an object store in memory that behaves like S3. Unlike package s3test, it needs no
// sockets, so it works in virtual time. It is safe for concurrent use.
type MemBucket struct {
	versioned bool
	onChange  func(key string, data []byte, exists bool)

	mu         sync.Mutex
	objects    map[string]*memObject // nil for a delete marker
	uploads    map[string]map[int][]byte
	lastUpload int
	usage      map[string]BucketUsage // by the first element of the key
}

type memObject struct {
	origin.Object
	data    []byte
	writeID string
}

// BucketUsage describes a top-level directory of a MemBucket.
type BucketUsage struct {
	Requests      int // so far
	DeleteMarkers int // that listings have skipped so far
	Objects       int // at present
}

// NewMemBucket returns an empty MemBucket. If it is versioned, each deleted key leaves a delete
// marker, which listings must skip. onChange is called for each write and delete before any other
// request is served.
func NewMemBucket(versioned bool, onChange func(key string, data []byte, exists bool)) *MemBucket {
	return &MemBucket{
		versioned: versioned,
		onChange:  onChange,
		objects:   map[string]*memObject{},
		uploads:   map[string]map[int][]byte{},
		usage:     map[string]BucketUsage{},
	}
}

// Usage returns the usage of the top-level directory with the given name.
func (b *MemBucket) Usage(dir string) BucketUsage {
	b.mu.Lock()
	defer b.mu.Unlock()
	usage := b.usage[dir]
	for key, o := range b.objects {
		if o != nil && topDir(key) == dir {
			usage.Objects++
		}
	}
	return usage
}

// Add creates an object, as another program would.
func (b *MemBucket) Add(key string, data []byte) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	_, err := b.putLocked(key, origin.Write{}, data)
	return err
}

// Set creates or replaces an object, as another program would.
func (b *MemBucket) Set(key string, data []byte) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.objects, key)
	_, err := b.putLocked(key, origin.Write{}, data)
	return err
}

// Remove deletes an object, as another program would.
func (b *MemBucket) Remove(key string) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.deleteLocked(key)
	return nil
}

func (b *MemBucket) deleteLocked(name string) {
	delete(b.objects, name)
	if b.versioned {
		b.objects[name] = nil
	}
	b.onChange(name, nil, false)
}

// Contents returns the data of an object, or nil if there is none.
func (b *MemBucket) Contents(key string) []byte {
	b.mu.Lock()
	defer b.mu.Unlock()
	if o := b.objects[key]; o != nil {
		return o.data
	}
	return nil
}

func topDir(key string) string {
	dir, _, _ := strings.Cut(key, "/")
	return dir
}

// A BucketRoute carries a request for a key or prefix, with size bytes of data, to the bucket by
// calling serve. It may delay or fail the request or its response.
type BucketRoute func(ctx context.Context, key string, size int, serve func() error) error

// Store returns the bucket as a store whose requests take the given route.
func (b *MemBucket) Store(name string, route BucketRoute) origin.Store {
	locate := func(path string) origin.Location {
		return origin.Location{Bucket: name, Prefix: strings.TrimPrefix(path+"/", "/")}
	}
	open := func(path string) (origin.Driver, error) {
		return memDriver{MemBucket: b, prefix: locate(path).Prefix, route: route}, nil
	}
	return origin.Store{URL: "s3://" + name + "/", Open: open, Locate: locate}
}

type memDriver struct {
	*MemBucket
	prefix string
	route  BucketRoute
}

// request runs serve atomically, with the full name of key.
func (d memDriver) request(ctx context.Context, key string, size int, serve func(name string) error) error {
	name := d.prefix + key
	return d.route(ctx, name, size, func() error {
		d.mu.Lock()
		defer d.mu.Unlock()
		usage := d.usage[topDir(name)]
		usage.Requests++
		d.usage[topDir(name)] = usage
		return serve(name)
	})
}

func (memDriver) Close() error                  { return nil }
func (memDriver) Prepare(context.Context) error { return nil }

// get returns the object at key, which must have the given version unless that is empty.
func (d memDriver) get(ctx context.Context, key, version string) (found memObject, err error) {
	err = d.request(ctx, key, 0, func(name string) error {
		o := d.objects[name]
		if o == nil {
			return origin.ErrNotFound
		}
		if version != "" && version != o.Version {
			return origin.ErrChanged
		}
		found = *o
		found.Key = key
		return nil
	})
	return found, err
}

func (d memDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	o, err := d.get(ctx, key, "")
	return o.Object, err
}

func (d memDriver) Inspect(ctx context.Context, key string) (origin.Object, string, error) {
	o, err := d.get(ctx, key, "")
	return o.Object, o.writeID, err
}

func (d memDriver) Read(ctx context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	o, err := d.get(ctx, r.Key, r.Version)
	if err != nil {
		return origin.Object{}, nil, err
	}
	return o.Object, io.NopCloser(io.NewSectionReader(bytes.NewReader(o.data), r.Offset, r.Length)), nil
}

func (d memDriver) List(ctx context.Context, q origin.Query) (page origin.Page, err error) {
	err = d.request(ctx, q.Prefix, 0, func(prefix string) error {
		usage := d.usage[topDir(prefix)]
		entries := map[string]origin.Object{}
		for name, o := range d.objects {
			key := strings.TrimPrefix(name, d.prefix)
			if !strings.HasPrefix(name, prefix) || key <= q.After {
				continue
			}
			if o == nil {
				usage.DeleteMarkers++
				continue
			}
			entry := o.Object
			entry.Key = key
			if dir, _, nested := strings.Cut(name[len(prefix):], "/"); nested && q.Shallow {
				entry = origin.Object{Key: q.Prefix + dir + "/", IsDir: true}
			}
			if entry.Key > q.After {
				entries[entry.Key] = entry
			}
		}
		d.usage[topDir(prefix)] = usage
		for _, key := range slices.Sorted(maps.Keys(entries)) {
			page.Objects = append(page.Objects, entries[key])
		}
		return nil
	})
	return page, err
}

func (b *MemBucket) putLocked(name string, w origin.Write, data []byte) (version string, err error) {
	if current := b.objects[name]; current != nil {
		version = current.Version
	}
	if version != w.Replaces {
		return "", origin.ErrChanged
	}
	// Like an ETag, the version depends only on the contents.
	version = fmt.Sprintf("%.8x", sha256.Sum256(data))
	info := origin.Object{Size: int64(len(data)), Version: version, ModTime: time.Now()}
	b.objects[name] = &memObject{Object: info, data: data, writeID: w.ID}
	b.onChange(name, data, true)
	return version, nil
}

// redate gives the ID of a direct write the current time. The times in a process's IDs never go back,
// but each virtual test starts its clock anew, so they would otherwise be in its future.
func redate(writeID string) string {
	written, isDirect := origin.DirectWriteTime(writeID)
	if !isDirect {
		return writeID
	}
	return strings.Replace(writeID, fmt.Sprint(written.UnixNano()), fmt.Sprint(time.Now().UnixNano()), 1)
}

func (d memDriver) Put(ctx context.Context, w origin.Write, payload *origin.Payload) (version string, err error) {
	w.ID = redate(w.ID)
	data, err := io.ReadAll(payload.Open())
	if err != nil {
		return "", err
	}
	err = d.request(ctx, w.Key, len(data), func(name string) (err error) {
		version, err = d.putLocked(name, w, data)
		return err
	})
	return version, err
}

func (d memDriver) Delete(ctx context.Context, w origin.Write) error {
	return d.request(ctx, w.Key, 0, func(name string) error {
		o := d.objects[name]
		if o != nil && w.Replaces != "" && w.Replaces != o.Version {
			return origin.ErrChanged
		}
		d.deleteLocked(name)
		return nil
	})
}

func (d memDriver) CreateUpload(ctx context.Context, w origin.Write) (id string, err error) {
	err = d.request(ctx, w.Key, 0, func(string) error {
		d.lastUpload++
		id = strconv.Itoa(d.lastUpload)
		d.uploads[id] = map[int][]byte{}
		return nil
	})
	return id, err
}

// withParts runs serve atomically, with the parts of an upload by number.
func (d memDriver) withParts(ctx context.Context, u origin.Upload, size int, serve func(map[int][]byte) error) error {
	return d.request(ctx, u.Key, size, func(string) error {
		if d.uploads[u.ID] == nil {
			return origin.ErrNoUpload
		}
		return serve(d.uploads[u.ID])
	})
}

func (d memDriver) putPart(ctx context.Context, u origin.Upload, number int, data []byte) (tag string, err error) {
	err = d.withParts(ctx, u, len(data), func(parts map[int][]byte) error {
		parts[number] = data
		return nil
	})
	return strconv.Itoa(number), err
}

func (d memDriver) PutPart(
	ctx context.Context, u origin.Upload, p origin.Part, payload *origin.Payload,
) (string, error) {
	data, err := io.ReadAll(payload.Open())
	if err != nil {
		return "", err
	}
	return d.putPart(ctx, u, p.Number, data)
}

func (d memDriver) CopyPart(
	ctx context.Context, u origin.Upload, p origin.Part, source origin.Range,
) (string, error) {
	o, err := d.get(ctx, source.Key, source.Version)
	if err != nil {
		return "", err
	}
	return d.putPart(ctx, u, p.Number, o.data[source.Offset:][:source.Length])
}

func (d memDriver) Complete(
	ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part,
) (version string, err error) {
	w.ID = redate(w.ID)
	err = d.withParts(ctx, u, 0, func(stored map[int][]byte) (err error) {
		var data []byte
		for _, p := range parts {
			part, ok := stored[p.Number]
			if !ok {
				return origin.ErrNoUpload
			}
			data = append(data, part...)
		}
		if version, err = d.putLocked(d.prefix+w.Key, w, data); err == nil {
			delete(d.uploads, u.ID)
		}
		return err
	})
	return version, err
}

func (d memDriver) Abort(ctx context.Context, u origin.Upload) error {
	return d.withParts(ctx, u, 0, func(map[int][]byte) error {
		delete(d.uploads, u.ID)
		return nil
	})
}
