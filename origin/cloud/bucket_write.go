package cloud

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"strings"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// writeIDKey is the name of the metadata entry that holds origin.Write.ID.
const writeIDKey = layout.WriteIDName

// maxMetadataBytes is the limit of S3, less the entry for the write's ID.
const maxMetadataBytes = 2048 - len(writeIDKey) - 128

// A writeAPI is an api that can change its bucket. Its methods are those of origin.Writer.
type writeAPI interface {
	put(ctx context.Context, w origin.Write, data *origin.Payload) (version string, err error)
	delete(ctx context.Context, w origin.Write) error
	// createUpload may keep parts under uploadDir.
	createUpload(ctx context.Context, w origin.Write, uploadDir string) (id string, err error)
	putPart(ctx context.Context, u origin.Upload, p origin.Part, data *origin.Payload) (tag string, err error)
	copyPart(ctx context.Context, u origin.Upload, p origin.Part, source origin.Range) (tag string, err error)
	complete(ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part) (version string, err error)
	abort(ctx context.Context, u origin.Upload) error
}

type writableBucket struct {
	*bucket
	writer writeAPI
}

func (writableBucket) Prepare(context.Context) error { return nil }

func (b writableBucket) Inspect(ctx context.Context, key string) (origin.Object, string, error) {
	return b.inspect(ctx, key)
}

// absolute returns w as the api sends it. It drops the attributes that a store would reject, since
// they would keep the object out of the origin forever.
func (b writableBucket) absolute(w origin.Write) origin.Write {
	w.Key = b.prefix + w.Key
	if w.ContentType == "" || !isPrintable(w.ContentType) {
		w.ContentType = "application/octet-stream"
	}
	metadata := map[string]string{}
	size := 0
	for name, value := range w.Metadata {
		if validMetadataName.MatchString(name) && isPrintable(value) {
			metadata[strings.ToLower(name)] = value
			size += len(name) + len(value)
		}
	}
	if size > maxMetadataBytes {
		clear(metadata)
	}
	metadata[writeIDKey] = w.ID
	w.Metadata = metadata
	return w
}

func isPrintable(s string) bool {
	return !strings.ContainsFunc(s, func(r rune) bool { return r < ' ' || r > '~' })
}

func (b writableBucket) absoluteUpload(u origin.Upload) origin.Upload {
	return origin.Upload{Key: b.prefix + u.Key, ID: u.ID}
}

// receipt runs a request that returns a version, an upload's ID or a part's tag.
func (b writableBucket) receipt(ctx context.Context, request func() (string, error)) (string, error) {
	var receipt string
	err := b.authorized(ctx, func() (err error) {
		receipt, err = request()
		return err
	})
	if err == nil && receipt == "" { // a proxy may have answered
		err = malformed("the response does not confirm the write")
	}
	return receipt, err
}

func (b writableBucket) Put(ctx context.Context, w origin.Write, data *origin.Payload) (string, error) {
	return b.receipt(ctx, func() (string, error) { return b.writer.put(ctx, b.absolute(w), data) })
}

func (b writableBucket) Delete(ctx context.Context, w origin.Write) error {
	w.Key = b.prefix + w.Key
	return b.authorized(ctx, func() error { return b.writer.delete(ctx, w) })
}

func (b writableBucket) CreateUpload(ctx context.Context, w origin.Write) (string, error) {
	return b.receipt(ctx, func() (string, error) {
		return b.writer.createUpload(ctx, b.absolute(w), b.prefix+w.TempDir+origin.UploadDir+"/")
	})
}

func (b writableBucket) PutPart(
	ctx context.Context, u origin.Upload, p origin.Part, data *origin.Payload,
) (string, error) {
	tag, err := b.receipt(ctx, func() (string, error) { return b.writer.putPart(ctx, b.absoluteUpload(u), p, data) })
	return tag, uploadError(err)
}

func (b writableBucket) CopyPart(
	ctx context.Context, u origin.Upload, p origin.Part, source origin.Range,
) (string, error) {
	source.Key = b.prefix + source.Key
	return b.receipt(ctx, func() (string, error) { return b.writer.copyPart(ctx, b.absoluteUpload(u), p, source) })
}

func (b writableBucket) Complete(
	ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part,
) (string, error) {
	version, err := b.receipt(ctx, func() (string, error) {
		return b.writer.complete(ctx, b.absolute(w), b.absoluteUpload(u), parts)
	})
	// These refusals concern the upload itself, so repeating its completion would never succeed.
	switch {
	case errors.Is(err, errConcurrentWrite):
		return "", origin.ErrOvertaken
	case errors.Is(err, errDamaged):
		return "", replaceCause(err, origin.ErrNoUpload)
	}
	return version, err
}

func (b writableBucket) Abort(ctx context.Context, u origin.Upload) error {
	return uploadError(b.authorized(ctx, func() error { return b.writer.abort(ctx, b.absoluteUpload(u)) }))
}

// An assembleAPI is a writeAPI with the method of origin.Assembler.
type assembleAPI interface {
	writeAPI
	assemble(ctx context.Context, u origin.Upload, parts []origin.Part) error
}

type assemblingBucket struct {
	writableBucket
	assembler assembleAPI
}

func (b assemblingBucket) Assemble(ctx context.Context, u origin.Upload, parts []origin.Part) error {
	return b.authorized(ctx, func() error { return b.assembler.assemble(ctx, b.absoluteUpload(u), parts) })
}

// uploadError converts the error of a request in which only the upload can be missing.
func uploadError(err error) error {
	if errors.Is(err, origin.ErrNotFound) {
		return origin.ErrNoUpload
	}
	return err
}

// encodeChecksum formats a CRC-32 as S3 and GCS do.
func encodeChecksum(sum uint32) string {
	return base64.StdEncoding.EncodeToString(binary.BigEndian.AppendUint32(nil, sum))
}
