package backup

import (
	"bytes"
	"errors"
	"fmt"
	"io"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// ErrOmitted means that a backup lacks the contents of one value, because the value was damaged in
// the cluster. The rest of the backup is unaffected.
var ErrOmitted = errors.New("value is not in the backup because it was damaged")

// largeValue tracks the contents of a large value as they are written or read.
type largeValue struct {
	key      []byte
	manifest layout.Manifest
	size     int64 // of the contents so far
	hash     *xxh3.Hasher
}

func newLargeValue(it *kvdv1.BackupItem) (*largeValue, error) {
	m, err := layout.DecodeManifest(it.GetValue())
	if err != nil {
		return nil, corruptf("key %q: %v", it.GetKey(), err)
	}
	return &largeValue{key: it.GetKey(), manifest: m, hash: xxh3.New()}, nil
}

func (v *largeValue) add(data []byte) {
	_, _ = v.hash.Write(data) // never fails
	v.size += int64(len(data))
}

// digest returns the hash of the contents, and whether they match what the manifest knows of them.
func (v *largeValue) digest() (_ []byte, ok bool) {
	digest := v.hash.Sum128().Bytes()
	known := v.manifest.Digest != [16]byte{}
	return digest[:], v.size == v.manifest.Size && (!known || digest == v.manifest.Digest)
}

// Large appends a large (chunked) value: the item that holds its manifest, its contents, and their
// digest. It gets the contents by calling read for each span in order.
//
// If read returns ErrOmitted or the contents do not match the manifest, Large records that
// and returns ErrOmitted. The caller can then continue with the next item.
func (x *Writer) Large(it *kvdv1.BackupItem, read func(layout.Span) ([]byte, error)) error {
	v, err := newLargeValue(it)
	if err != nil {
		return err
	}
	x.got.keys++
	x.got.bytes += ItemBytes(it)
	if err := x.record(kindLarge, it); err != nil {
		return err
	}
	for span := range v.manifest.Spans(0, v.manifest.Size) {
		data, err := read(span)
		if errors.Is(err, ErrOmitted) {
			return x.omit(err)
		}
		if err != nil {
			return err
		}
		v.add(data)
		if err := x.record(kindData, &kvdv1.BackupItem{Value: data}); err != nil {
			return err
		}
	}
	digest, ok := v.digest()
	if !ok {
		return x.omit(fmt.Errorf("%w: contents of key %q do not match its length and digest", ErrOmitted, v.key))
	}
	x.state.total.bytes += uint64(v.size)
	return x.record(kindDigest, &kvdv1.BackupItem{Value: digest})
}

func (x *Writer) omit(reason error) error {
	if err := x.record(kindOmitted, &kvdv1.BackupItem{}); err != nil {
		return err
	}
	return reason
}

func (x *Reader) beginLarge(it *kvdv1.BackupItem) (err error) {
	if x.large, err = newLargeValue(it); err != nil {
		return err
	}
	return x.items([]*kvdv1.BackupItem{it}, true)
}

// CopyContents writes the value of the most recent Record.Large to w, or returns ErrOmitted. The
// digest is verified last, so the caller must not trust the bytes unless CopyContents returns nil.
// If CopyContents is not called, Next verifies and skips the value.
func (x *Reader) CopyContents(w io.Writer) error {
	for x.large != nil {
		v := x.large
		k, raw, err := x.payload()
		if err != nil {
			return err
		}
		var record kvdv1.BackupItem
		if err := proto.Unmarshal(raw, &record); err != nil {
			return corruptf("contents of key %q are malformed at byte %d", v.key, x.offset)
		}
		switch k {
		case kindData:
			v.add(record.GetValue())
			if _, err := w.Write(record.GetValue()); err != nil {
				return err
			}
		case kindDigest:
			if digest, ok := v.digest(); !ok || !bytes.Equal(digest, record.GetValue()) {
				return corruptf("contents of key %q do not match its length and digest", v.key)
			}
			x.total.bytes += uint64(v.size)
			x.large = nil
		case kindOmitted:
			x.large = nil
			return fmt.Errorf("key %q: %w", v.key, ErrOmitted)
		default:
			return corruptf("contents of key %q are incomplete at byte %d", v.key, x.offset)
		}
	}
	return nil
}
