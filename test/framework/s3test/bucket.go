package s3test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/origin"
)

// A Bucket holds objects. It is safe for concurrent use.
type Bucket interface {
	Get(key string) (Object, bool)
	// List yields the objects whose keys are at least from, in order.
	List(from string) iter.Seq[Object]
}

// A Removable bucket is answered with NoSuchBucket while it does not exist.
type Removable interface {
	Bucket
	Exists() bool
}

// Object is one version of an object.
type Object struct {
	Key       string
	Size      int64
	ETag      string // without quotes
	ModTime   time.Time
	VersionID string      // set by a Memory
	Header    http.Header // the attributes, as in the request that wrote it; may be nil
	// WriteID and Attributes are as in package origin. Only a [Memory.Driver] writes and reads them.
	WriteID, Attributes string
	// WriteRange writes n bytes of this version, starting at offset off. Listings may leave it nil.
	WriteRange func(w io.Writer, off, n int64) error
}

// Bytes returns the contents of an object that Get returned.
func (o Object) Bytes() []byte {
	b := bytes.NewBuffer(make([]byte, 0, o.Size))
	_ = o.WriteRange(b, 0, o.Size)
	return b.Bytes()
}

// Memory is a bucket whose objects can be changed, also by requests. The zero value is empty.
type Memory struct {
	changing  sync.Mutex // held during a change and its watcher; guards the next four fields
	uploads   map[string]*upload
	watcher   func(key string)
	usage     map[string]Usage // by top-level directory
	recreates bool             // see RecreateDeleted

	mu         sync.Mutex
	objects    []Object            // sorted by key
	stored     int                 // the number of versions so far
	noncurrent map[string][]Object // by key, oldest first; nil unless the bucket keeps versions
	// deleteMarkers has the key of each delete in a bucket that keeps versions, until that key is written
	// again. It is sorted.
	deleteMarkers []string
}

func (m *Memory) searchLocked(key string) (int, bool) {
	return slices.BinarySearchFunc(m.objects, key, func(o Object, key string) int { return strings.Compare(o.Key, key) })
}

// Watch calls f after each change, and before the next. f may read the bucket but not change it.
func (m *Memory) Watch(f func(key string)) {
	m.changing.Lock()
	defer m.changing.Unlock()
	m.watcher = f
}

// RecreateDeleted makes the bucket ignore If-Match for a key that does not exist, as MinIO does. A write
// that was meant to replace an object then brings it back after its deletion.
func (m *Memory) RecreateDeleted() {
	m.changing.Lock()
	defer m.changing.Unlock()
	m.recreates = true
}

// Put creates or replaces an object. It keeps data. As in S3, the ETag depends only on the contents.
func (m *Memory) Put(key string, data []byte) { m.PutWithHeader(key, data, nil) }

// Create is like Put, but returns [origin.ErrChanged] if the key exists.
func (m *Memory) Create(key string, data []byte) error {
	m.changing.Lock()
	defer m.changing.Unlock()
	if _, exists := m.Get(key); exists {
		return origin.ErrChanged
	}
	m.store(objectOf(key, data))
	return nil
}

// PutWithHeader is like Put for an object with attributes.
func (m *Memory) PutWithHeader(key string, data []byte, header http.Header) {
	obj := objectOf(key, data)
	obj.Header = header
	m.PutObject(obj)
}

// PutObject is like Put for an object whose data need not be in memory.
func (m *Memory) PutObject(obj Object) {
	m.changing.Lock()
	defer m.changing.Unlock()
	m.store(obj)
}

// Delete removes an object, if it exists.
func (m *Memory) Delete(key string) {
	m.changing.Lock()
	defer m.changing.Unlock()
	m.remove(key)
}

func etagOf(data []byte) string { return fmt.Sprintf("%x", xxh3.Hash128(data).Bytes()) }

func objectOf(key string, data []byte) Object {
	return Object{
		Key:     key,
		Size:    int64(len(data)),
		ETag:    etagOf(data),
		ModTime: time.Now(),
		WriteRange: func(w io.Writer, off, n int64) error {
			_, err := w.Write(data[off : off+n])
			return err
		},
	}
}

// store and remove require m.changing.
func (m *Memory) store(obj Object) {
	m.overtake(obj.Key)
	m.mu.Lock()
	m.stored++
	obj.VersionID = fmt.Sprint("v+", m.stored)
	if i, ok := m.searchLocked(obj.Key); ok {
		m.retireLocked(m.objects[i])
		m.objects[i] = obj
	} else {
		m.objects = slices.Insert(m.objects, i, obj)
		first, end := m.deleteMarkersLocked(obj.Key, obj.Key+"\x00")
		m.deleteMarkers = slices.Delete(m.deleteMarkers, first, end)
	}
	m.mu.Unlock()
	if m.watcher != nil {
		m.watcher(obj.Key)
	}
}

func (m *Memory) remove(key string) {
	m.overtake(key)
	m.mu.Lock()
	i, found := m.searchLocked(key)
	if found {
		m.retireLocked(m.objects[i])
		m.objects = slices.Delete(m.objects, i, i+1)
	}
	if m.noncurrent != nil {
		position, _ := slices.BinarySearch(m.deleteMarkers, key)
		m.deleteMarkers = slices.Insert(m.deleteMarkers, position, key)
	}
	m.mu.Unlock()
	if found && m.watcher != nil {
		m.watcher(key)
	}
}

// ceiling returns the first object whose key is at least key.
func (m *Memory) ceiling(key string) (Object, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	i, _ := m.searchLocked(key)
	if i == len(m.objects) {
		return Object{}, false
	}
	return m.objects[i], true
}

// Get implements Bucket.
func (m *Memory) Get(key string) (Object, bool) {
	obj, ok := m.ceiling(key)
	return obj, ok && obj.Key == key
}

// List implements Bucket.
func (m *Memory) List(from string) iter.Seq[Object] {
	return func(yield func(Object) bool) {
		obj, ok := m.ceiling(from)
		for ok && yield(obj) {
			obj, ok = m.ceiling(obj.Key + "\x00")
		}
	}
}

// Contents returns the data of an object, or nil if there is none.
func (m *Memory) Contents(key string) []byte {
	obj, ok := m.Get(key)
	if !ok {
		return nil
	}
	return obj.Bytes()
}

// Keys returns the keys that have a prefix, in order.
func (m *Memory) Keys(prefix string) (keys []string) {
	for e := range entries(m, prefix, "", "") {
		keys = append(keys, e.Key)
	}
	return keys
}

// Dir is a bucket of the regular files under a directory. Replace a file by renaming another.
type Dir string

// Get implements Bucket.
func (d Dir) Get(key string) (Object, bool) {
	path := filepath.Join(string(d), key)
	info, err := os.Stat(path)
	if !fs.ValidPath(key) || err != nil || !info.Mode().IsRegular() {
		return Object{}, false
	}
	obj := Object{Key: key, Size: info.Size(), ModTime: info.ModTime()}
	obj.ETag = fmt.Sprintf("%016x%016x", obj.ModTime.UnixNano(), obj.Size)
	obj.WriteRange = func(w io.Writer, off, n int64) error {
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		if opened, err := f.Stat(); err != nil || !opened.ModTime().Equal(info.ModTime()) {
			return errors.New("the file was replaced")
		}
		if _, err := f.Seek(off, io.SeekStart); err != nil {
			return err
		}
		_, err = io.CopyN(w, f, n)
		return err
	}
	return obj, true
}

// List implements Bucket.
func (d Dir) List(from string) iter.Seq[Object] {
	return func(yield func(Object) bool) { d.walk("", from, yield) }
}

func (d Dir) walk(dir, from string, yield func(Object) bool) bool {
	children, _ := os.ReadDir(filepath.Join(string(d), dir))
	keys := make([]string, len(children))
	for i, child := range children {
		keys[i] = dir + child.Name()
		if child.IsDir() {
			keys[i] += "/"
		}
	}
	slices.Sort(keys)
	for _, key := range keys {
		if strings.HasSuffix(key, "/") {
			if key+"\xff" > from && !d.walk(key, from, yield) {
				return false
			}
		} else if key >= from {
			if obj, ok := d.Get(key); ok && !yield(obj) {
				return false
			}
		}
	}
	return true
}

// Generated is a bucket that computes its keys and their contents, so it takes no space.
type Generated struct {
	Prefix string // of all keys
	Count  int
	PerDir int   // objects in each directory; zero means no directories
	Size   int64 // of each object, in bytes
}

// Key returns the key of object i, such as "000012/0000012345". Keys sort like their numbers.
func (g Generated) Key(i int) string {
	if g.PerDir == 0 {
		return g.Prefix + padded(i, 1e10)
	}
	return g.Prefix + padded(i/g.PerDir, 1e6) + "/" + padded(i, 1e10)
}

// padded formats n with as many digits as limit, a power of ten, has zeros.
func padded(n, limit int) string { return strconv.Itoa(limit + n)[1:] }

// pattern repeats in generated objects. Its length is prime, so that data from the wrong offset or
// object differs.
var pattern = sync.OnceValue(func() []byte {
	b := make([]byte, 1<<20-3)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b)
	return b
})

func (g Generated) object(i int) Object {
	key := g.Key(i)
	return Object{
		Key:     key,
		Size:    g.Size,
		ETag:    fmt.Sprintf("%x", xxh3.HashString128(key).Bytes()),
		ModTime: time.Unix(1.7e9, 0),
	}
}

// Get implements Bucket.
func (g Generated) Get(key string) (Object, bool) {
	i, err := strconv.Atoi(key[max(len(key)-10, 0):])
	if err != nil || i < 0 || i >= g.Count || g.Key(i) != key {
		return Object{}, false
	}
	obj := g.object(i)
	obj.WriteRange = func(w io.Writer, off, n int64) error {
		for n > 0 {
			rest := pattern()[(int64(i)*4099+off)%int64(len(pattern())):]
			written, err := w.Write(rest[:min(n, int64(len(rest)))])
			if err != nil {
				return err
			}
			off += int64(written)
			n -= int64(written)
		}
		return nil
	}
	return obj, true
}

// List implements Bucket.
func (g Generated) List(from string) iter.Seq[Object] {
	return func(yield func(Object) bool) {
		i := sort.Search(g.Count, func(i int) bool { return g.Key(i) >= from })
		for i < g.Count && yield(g.object(i)) {
			i++
		}
	}
}
