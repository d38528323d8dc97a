package sim

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// bucketHost is the bucket's process ID on the simulated network.
const bucketHost = 98

// A bucket is the origin of the writable namespace. It records its changes in the history.
type bucket struct {
	s       *sim
	blocked bool // writes stay on the network
	objects s3test.Memory
	values  map[string]uint64 // by key, the ID of the write in the history
}

func newBucket(s *sim) *bucket {
	b := &bucket{s: s, values: map[string]uint64{}}
	b.objects.Watch(b.record)
	return b
}

// store returns the bucket as one process sees it.
func (b *bucket) store(from *boot) origin.Store {
	open := func(string) (origin.Driver, error) { return b.objects.Driver("", from.routeToBucket), nil }
	return origin.Store{URL: writableURL, Open: open}
}

// valueOf returns the ID of the value at a key, or 0.
func (b *bucket) valueOf(key string) uint64 { return b.values[key] }

// record adds the change of a key to the history.
func (b *bucket) record(key string) {
	if strings.HasPrefix(key, origin.UploadDir) || strings.HasPrefix(key, origin.MarkDir) {
		return
	}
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
	if o, exists := b.objects.Get(key); exists {
		if op.Composed() {
			attributes := must(layout.DecodeAttributes([]byte(o.Attributes)))
			worker.IdentifyComposed(op, attributes.Metadata, o.Bytes())
		} else {
			op.Got, op.Corruption = decode(o.Bytes())
		}
	}
	b.values[key] = op.Got
	s.ops = append(s.ops, op)
	s.count("arrived")
	s.trace("bucket: %s has value %d %s", key, op.Got, op.Corruption)
}

// routeToBucket is an s3test.Route. Reads are answered at once, and writes travel as packets. A write whose
// sender has given up is not applied; the model test of package writeback covers those.
func (b *boot) routeToBucket(ctx context.Context, r s3test.Request, serve func() error) error {
	var label string
	switch r.Op {
	case s3test.OpRead, s3test.OpList:
		return serve()
	case s3test.OpPut:
		label = "put " + r.Key
		setUniqueVersion(r.Object)
	case s3test.OpDelete:
		label = "delete " + r.Key
	case s3test.OpCreateUpload:
		label = "create upload " + r.Object.WriteID
	case s3test.OpPutPart:
		r.Object.ETag = fmt.Sprintf("part %d of %s", r.Part, r.Key)
		label = r.Object.ETag + " in " + r.UploadID
	case s3test.OpComplete:
		label = "complete " + r.Key
		setUniqueVersion(r.Object)
	case s3test.OpAbort:
		label = "abort " + r.UploadID
	}
	result := make(chan error, 1)
	b.n.s.outbox.post(&packet{
		from:  b.n.id,
		to:    bucketHost,
		label: label,
		arrive: func() {
			if ctx.Err() == nil && !b.dead.Load() {
				result <- serve()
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

// setUniqueVersion gives an object a version that differs between requests, even for the same data.
func setUniqueVersion(o *s3test.Object) {
	o.ModTime = time.Now()
	o.ETag = fmt.Sprint(o.WriteID, "@", o.ModTime.UnixNano())
}
