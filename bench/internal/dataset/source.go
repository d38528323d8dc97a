package dataset

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"

	"github.com/redis/go-redis/v9"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A Source is a way to read samples.
type Source int

// The types that dial returns describe the sources.
const (
	KVD Source = iota
	S3
	Valkey
	Files
	ConcurrentFiles
	PythonFiles
)

// A sampleSource is a system from which a reader gets samples.
type sampleSource interface {
	// readBatch fills or replaces values, which have the expected lengths and are consecutive in memory.
	readBatch(ctx context.Context, keys, values [][]byte) error
}

// A fileSystem is a sampleSource that can also stream large files.
type fileSystem interface {
	// copyRange writes up to n bytes of a file to w, starting at offset off.
	copyRange(ctx context.Context, w io.Writer, key string, off, n int64) error
	store(ctx context.Context, f File) error
}

func (c Connect) dial(ctx context.Context) (sampleSource, error) {
	address := c.Addresses[0]
	switch c.Source {
	case KVD:
		return c.dialKVD(ctx)
	case S3:
		transport := &http.Transport{MaxIdleConnsPerHost: c.Batch}
		return s3Source{url: address + "/" + harness.Bucket + "/", http: &http.Client{Transport: transport}}, nil
	case Valkey:
		return valkeySource{redis.NewClient(&redis.Options{Addr: address})}, nil
	case Files:
		return directory(address), nil
	case ConcurrentFiles:
		return concurrentFiles{directory(address)}, nil
	case PythonFiles:
		return pythonFiles{directory(address)}, nil
	}
	return nil, fmt.Errorf("connect a reader: unknown source %d", c.Source)
}

// readConcurrently calls read for each sample of a batch, up to limit at once.
func readConcurrently(limit int, keys, values [][]byte, read func(key string, value []byte) error) error {
	var g errgroup.Group
	g.SetLimit(limit)
	for n := range keys {
		g.Go(func() error { return read(string(keys[n]), values[n]) })
	}
	return g.Wait()
}

// kvdSource reads the bucket through a cluster. Unless it is writable, it reads one revision and
// lists the samples first, like a Python dataset.
type kvdSource struct {
	sdk    *core.Client
	listed map[string]kvd.Item
}

func (c Connect) dialKVD(ctx context.Context) (sampleSource, error) {
	sdk, err := core.Dial(ctx, core.Config{Config: kvd.Config{
		Endpoints: c.Addresses,
		Namespace: cmp.Or(c.URL, harness.BucketURL),
		Transport: c.Transport,
		Writable:  c.Writable,
	}})
	if err != nil {
		return nil, err
	}
	if c.Writable {
		return kvdSource{sdk: sdk}, nil
	}
	view, err := sdk.At(ctx, c.Revision)
	if err != nil {
		return nil, err
	}
	s := kvdSource{sdk: view, listed: map[string]kvd.Item{}}
	for item, err := range view.List(ctx, []byte(samplePrefix), core.KeysOnly()) {
		if err != nil {
			return nil, err
		}
		s.listed[string(item.Key)] = item
	}
	return s, nil
}

func (s kvdSource) readBatch(ctx context.Context, keys, values [][]byte) error {
	items := make([]kvd.Item, len(keys))
	for n, key := range keys {
		items[n] = s.listed[string(key)]
	}
	region := values[0][:cap(values[0])]
	results := s.sdk.GetMany(ctx, items, region)
	for n := range results {
		if results[n].Err != nil {
			return results[n].Err
		}
		values[n] = results[n].Value.Data
	}
	return nil
}

func (s kvdSource) copyRange(ctx context.Context, w io.Writer, key string, off, n int64) error {
	r, err := s.sdk.Open(ctx, []byte(key))
	if err != nil {
		return err
	}
	defer r.Close()
	_, err = r.WriteRange(w, off, n)
	return err
}

func (s kvdSource) store(ctx context.Context, f File) error {
	w, err := s.sdk.Create(ctx, []byte(f.Key))
	if err != nil {
		return err
	}
	_ = f.Stream(w) // Close returns any error
	return w.Close()
}

// s3Source uses a bucket with plain, unsigned requests.
type s3Source struct {
	url  string // of the bucket, with a trailing slash
	http *http.Client
}

// do sends a request and returns the body of a successful response.
func (s s3Source) do(req *http.Request) (io.ReadCloser, error) {
	resp, err := s.http.Do(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode >= http.StatusMultipleChoices {
		_ = resp.Body.Close()
		return nil, fmt.Errorf("%s %s: %s", req.Method, req.URL, resp.Status)
	}
	return resp.Body, nil
}

func (s s3Source) get(ctx context.Context, key string, header http.Header) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, s.url+key, nil)
	if err != nil {
		return nil, err
	}
	req.Header = header
	return s.do(req)
}

func (s s3Source) readBatch(ctx context.Context, keys, values [][]byte) error {
	return readConcurrently(len(keys), keys, values, func(key string, value []byte) error {
		for attempt := 1; ; attempt++ {
			err := s.read(ctx, key, value)
			if !errors.Is(err, unix.ECONNRESET) || attempt == s3Attempts {
				return err
			}
		}
	})
}

// s3Attempts is the default of the AWS SDKs. A congested link can reset a connection.
const s3Attempts = 3

func (s s3Source) read(ctx context.Context, key string, value []byte) error {
	body, err := s.get(ctx, key, http.Header{})
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.ReadFull(body, value)
	return err
}

func (s s3Source) copyRange(ctx context.Context, w io.Writer, key string, off, n int64) error {
	body, err := s.get(ctx, key, http.Header{"Range": {fmt.Sprintf("bytes=%d-%d", off, off+n-1)}})
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.CopyBuffer(w, body, make([]byte, harness.MiB))
	return err
}

func (s s3Source) store(ctx context.Context, f File) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodPut, s.url+f.Key, f.Contents())
	if err != nil {
		return err
	}
	req.ContentLength = f.Size
	body, err := s.do(req)
	if err != nil {
		return err
	}
	return body.Close()
}

// ValkeyTrailer is the space that go-redis needs after a value to read it and its CRLF in one call.
const ValkeyTrailer = len("\r\n")

type valkeySource struct{ client *redis.Client }

func (s valkeySource) readBatch(ctx context.Context, keys, values [][]byte) error {
	pipe := s.client.Pipeline()
	for n, key := range keys {
		// Leave room for the reply's trailing CRLF, so that go-redis needs fewer socket reads. The
		// next value overwrites those two bytes.
		pipe.GetToBuffer(ctx, string(key), values[n][:len(values[n])+ValkeyTrailer])
	}
	_, err := pipe.Exec(ctx)
	return err
}

// A directory is a source that reads one file after another, with as few system calls as possible.
type directory string

func (d directory) path(key string) string { return string(d) + "/" + key }

func (d directory) readBatch(_ context.Context, keys, values [][]byte) error {
	for n, key := range keys {
		if err := d.readSample(string(key), values[n]); err != nil {
			return err
		}
	}
	return nil
}

func (d directory) readSample(key string, value []byte) error {
	// os.Open would make five more system calls in an attempt to use the network poller.
	path := d.path(key)
	fd, err := unix.Open(path, unix.O_RDONLY, 0)
	if err != nil {
		return fmt.Errorf("open %s: %w", path, err)
	}
	f := os.NewFile(uintptr(fd), path)
	defer f.Close()
	_, err = io.ReadFull(f, value)
	return err
}

func (d directory) copyRange(_ context.Context, w io.Writer, key string, off, n int64) error {
	f, err := os.Open(d.path(key))
	if err != nil {
		return err
	}
	defer f.Close()
	_, err = io.CopyBuffer(w, io.NewSectionReader(f, off, n), make([]byte, harness.MiB))
	return err
}

func (d directory) store(_ context.Context, f File) error { return f.Create(string(d)) }

// concurrentFiles is a directory whose samples are read concurrently, to hide the latency of a mount.
type concurrentFiles struct{ directory }

func (d concurrentFiles) readBatch(_ context.Context, keys, values [][]byte) error {
	const threads = 8 // enough for the bucket's latency; thousands on one machine would overload it
	return readConcurrently(threads, keys, values, d.readSample)
}

// pythonFiles is a directory whose samples are read with the system calls that Python makes.
type pythonFiles struct{ directory }

func (d pythonFiles) readBatch(_ context.Context, keys, values [][]byte) (err error) {
	for n, key := range keys {
		path := d.path(string(key))
		// Python asks for one byte more than it expects, which the next value overwrites.
		if values[n], err = readLikePython(path, values[n][:len(values[n])+1]); err != nil {
			return fmt.Errorf("read %s: %w", path, err)
		}
	}
	return nil
}

// readLikePython makes the system calls of open(path, "rb").read() in Python 3.11.
func readLikePython(path string, buf []byte) ([]byte, error) {
	fd, err := unix.Open(path, unix.O_RDONLY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	defer unix.Close(fd)
	var stat unix.Stat_t
	_ = unix.Fstat(fd, &stat)
	_, _ = unix.IoctlGetTermios(fd, unix.TCGETS)
	_, _ = unix.Seek(fd, 0, io.SeekCurrent)
	_, _ = unix.Seek(fd, 0, io.SeekCurrent)
	if err := unix.Fstat(fd, &stat); err != nil {
		return nil, err
	}
	for size := 0; ; {
		n, err := unix.Read(fd, buf[size:])
		if n <= 0 {
			return buf[:size], err
		}
		size += n
	}
}
