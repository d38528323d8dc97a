package sim

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// bucketHost is the bucket's process ID on the simulated network.
const bucketHost = 98

// A bucket is the origin of the writable namespace. It records its changes in the history.
type bucket struct {
	s       *sim
	blocked bool                      // writes stay on the network
	uploads map[string]map[int][]byte // parts by upload ID and number

	mu      sync.Mutex
	objects map[string]*object // the nodes' goroutines read it
}

type object struct {
	origin.Object
	writeID string
	data    []byte
	value   uint64 // the ID of the write in the history
}

func newBucket(s *sim) *bucket {
	return &bucket{s: s, objects: map[string]*object{}, uploads: map[string]map[int][]byte{}}
}

// store returns the bucket as one process sees it.
func (b *bucket) store(from *boot) origin.Store {
	open := func(string) (origin.Driver, error) { return &bucketDriver{b, from}, nil }
	return origin.Store{URL: writableURL, Open: open}
}

func (b *bucket) get(key string) *object {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.objects[key]
}

// valueOf returns the ID of the value at a key, or 0.
func (b *bucket) valueOf(key string) uint64 {
	if o := b.get(key); o != nil {
		return o.value
	}
	return 0
}

// replace stores o at a key that has the given version, or deletes the key if o is nil.
func (b *bucket) replace(key, version string, o *object) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch current := b.objects[key]; {
	case current == nil && version != "", current != nil && current.Version != version:
		return origin.ErrChanged
	case o == nil:
		delete(b.objects, key)
	default:
		b.objects[key] = o
	}
	if !strings.HasPrefix(key, origin.UploadDir) && !strings.HasPrefix(key, origin.MarkDir) {
		b.record(key, o)
	}
	return nil
}

// record adds the change of a key to the history.
func (b *bucket) record(key string, o *object) {
	s := b.s
	s.logicalTime++
	op := &history.Op{
		ID:      uint64(len(s.ops) + 1),
		Process: bucketHost,
		Kind:    history.Arrive,
		Key:     key,
		Call:    s.logicalTime,
		Return:  s.logicalTime,
		Outcome: history.OK,
	}
	if o != nil {
		if op.Composed() {
			attributes := must(layout.DecodeAttributes([]byte(o.Attributes)))
			worker.IdentifyComposed(op, attributes.Metadata, o.data)
		} else {
			op.Got, op.Corruption = decode(o.data)
		}
		o.value = op.Got
	}
	s.ops = append(s.ops, op)
	s.count("arrived")
	s.trace("bucket: %s has value %d %s", key, op.Got, op.Corruption)
}

// A bucketDriver implements origin.Driver. Writes travel as packets, and reads are answered at once.
type bucketDriver struct {
	*bucket
	from *boot
}

// request sends a write over the network, and returns the result of apply. A request whose sender has
// given up is not applied; the model test of package writeback covers those.
func (d *bucketDriver) request(ctx context.Context, label string, apply func() error) error {
	result := make(chan error, 1)
	d.s.outbox.post(&packet{
		from:  d.from.n.id,
		to:    bucketHost,
		label: label,
		arrive: func() {
			if ctx.Err() == nil && !d.from.dead.Load() {
				result <- apply()
			}
		},
		lose: func() { result <- origin.ErrUnavailable },
	})
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (b *bucket) newObject(w origin.Write, data []byte) *object {
	attributes := layout.Attributes{ContentType: w.ContentType, Metadata: w.Metadata, Headers: w.Headers}
	o := &object{writeID: w.ID, data: data}
	o.Object = origin.Object{
		Key:        w.Key,
		Size:       int64(len(data)),
		Version:    fmt.Sprint(w.ID, "@", time.Now().UnixNano()),
		ModTime:    time.Now(),
		Attributes: string(attributes.Encode()),
	}
	return o
}

func (d *bucketDriver) Close() error { return nil }

func (d *bucketDriver) Prepare(context.Context) error { return nil }

func (d *bucketDriver) Stat(ctx context.Context, key string) (origin.Object, error) {
	o, _, err := d.Inspect(ctx, key)
	return o, err
}

func (d *bucketDriver) Inspect(_ context.Context, key string) (origin.Object, string, error) {
	o := d.get(key)
	if o == nil {
		return origin.Object{}, "", origin.ErrNotFound
	}
	return o.Object, o.writeID, nil
}

func (d *bucketDriver) Read(_ context.Context, r origin.Range) (origin.Object, io.ReadCloser, error) {
	o := d.get(r.Key)
	switch {
	case o == nil:
		return origin.Object{}, nil, origin.ErrNotFound
	case r.Version != "" && r.Version != o.Version:
		return origin.Object{}, nil, origin.ErrChanged
	}
	return o.Object, io.NopCloser(io.NewSectionReader(bytes.NewReader(o.data), r.Offset, r.Length)), nil
}

// List ignores Query.Shallow, since no run lists directories.
func (d *bucketDriver) List(_ context.Context, q origin.Query) (page origin.Page, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, key := range slices.Sorted(maps.Keys(d.objects)) {
		if strings.HasPrefix(key, q.Prefix) && key > q.After {
			page.Objects = append(page.Objects, d.objects[key].Object)
		}
	}
	return page, nil
}

func (d *bucketDriver) Put(ctx context.Context, w origin.Write, payload *origin.Payload) (string, error) {
	data, err := io.ReadAll(payload.Open())
	if err != nil {
		return "", err
	}
	o := d.newObject(w, data)
	return o.Version, d.request(ctx, "put "+w.Key, func() error { return d.replace(w.Key, w.Replaces, o) })
}

func (d *bucketDriver) Delete(ctx context.Context, w origin.Write) error {
	return d.request(ctx, "delete "+w.Key, func() error { return d.replace(w.Key, w.Replaces, nil) })
}

func (d *bucketDriver) CreateUpload(ctx context.Context, w origin.Write) (string, error) {
	var id string
	err := d.request(ctx, "create upload "+w.ID, func() error {
		id = rand.Text()
		d.uploads[id] = map[int][]byte{}
		return nil
	})
	if err != nil {
		return "", err
	}
	return id, nil
}

func (d *bucketDriver) putPart(ctx context.Context, u origin.Upload, number int, data []byte) (string, error) {
	tag := fmt.Sprintf("part %d of %s", number, u.Key)
	return tag, d.request(ctx, tag+" in "+u.ID, func() error {
		if d.uploads[u.ID] == nil {
			return origin.ErrNoUpload
		}
		d.uploads[u.ID][number] = data
		return nil
	})
}

func (d *bucketDriver) PutPart(
	ctx context.Context, u origin.Upload, p origin.Part, payload *origin.Payload,
) (string, error) {
	data, err := io.ReadAll(payload.Open())
	if err != nil {
		return "", err
	}
	return d.putPart(ctx, u, p.Number, data)
}

func (d *bucketDriver) CopyPart(
	ctx context.Context, u origin.Upload, p origin.Part, source origin.Range,
) (string, error) {
	o := d.get(source.Key)
	if o == nil || o.Version != source.Version {
		return "", origin.ErrChanged
	}
	return d.putPart(ctx, u, p.Number, o.data[source.Offset:][:source.Length])
}

func (d *bucketDriver) Complete(
	ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part,
) (string, error) {
	o := d.newObject(w, nil)
	return o.Version, d.request(ctx, "complete "+w.Key, func() error {
		for _, p := range parts {
			if d.uploads[u.ID][p.Number] == nil {
				return origin.ErrNoUpload
			}
			o.data = append(o.data, d.uploads[u.ID][p.Number]...)
		}
		o.Size = int64(len(o.data))
		err := d.replace(w.Key, w.Replaces, o)
		if err == nil {
			delete(d.uploads, u.ID)
		}
		return err
	})
}

func (d *bucketDriver) Abort(ctx context.Context, u origin.Upload) error {
	return d.request(ctx, "abort "+u.ID, func() error {
		delete(d.uploads, u.ID)
		return nil
	})
}
