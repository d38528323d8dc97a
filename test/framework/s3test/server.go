// Package s3test is a fake of S3 for tests and benchmarks that injects faults.
//
// A [Memory] is a bucket. Programs reach it through a [Server]. Tests in virtual time, which cannot use
// sockets, reach it through [Memory.Store], and inject their faults with a [Route].
//
// A Server serves GetObject, HeadObject, GetObjectTagging, HeadBucket and ListObjects (both versions)
// with path-style addressing, and does not verify signatures. A Memory also accepts conditional
// writes and deletes, bulk deletes, copies and uploads, and can keep versions. Objects in the storage
// class GLACIER cannot be read. Faults and counts belong to a [Server], and several servers can share a
// [Bucket]. To break the origin for one node only, give each node its own server.
//
// Programs in other languages run test/framework/tools/s3test, and control it over HTTP: PUT /-/faults
// takes [Faults] as JSON, and GET /-/counts returns [Counts].
package s3test

import (
	"encoding/json"
	"encoding/xml"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strconv"
	"strings"
	"sync"
)

// Counts are the totals since a server started.
type Counts struct {
	Gets, Heads, Lists int64 // requests received, including those that failed
	Puts, Deletes      int64 // a completed upload is a put
	Parts, Copies      int64 // parts that were sent, and that were copied
	Uploads, Aborts    int64
	BytesIn            int64 // in the bodies of requests
	Failed             int64 // requests that suffered Faults.Failure, ReadOnly or Full
	Bytes              int64 // object data in the responses that were sent completely
}

// Requests returns the number of requests received.
func (c Counts) Requests() int64 {
	return c.Gets + c.Heads + c.Lists + c.Puts + c.Deletes + c.Parts + c.Copies + c.Uploads + c.Aborts
}

// Server is a running S3 server. It is safe for concurrent use.
type Server struct {
	// URL is the endpoint, such as "http://127.0.0.1:1234".
	URL string

	buckets map[string]Bucket
	http    *http.Server

	mu     sync.Mutex
	faults *injector
	counts Counts
}

// Start serves the buckets, by name, on a free loopback port. It panics if there is none.
func Start(buckets map[string]Bucket) *Server {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		panic(err)
	}
	return Serve(l, buckets)
}

// Serve is like Start, but uses the listener l.
func Serve(l net.Listener, buckets map[string]Bucket) *Server {
	s := &Server{URL: "http://" + l.Addr().String(), buckets: buckets, faults: newInjector(Faults{})}
	s.http = &http.Server{Handler: s}
	go func() { _ = s.http.Serve(l) }()
	return s
}

// Close stops the server and closes its connections.
func (s *Server) Close() { _ = s.http.Close() }

// BucketURL returns the URL by which kvd reads a bucket without credentials.
func (s *Server) BucketURL(bucket string) string {
	return "s3://" + bucket + "?anonymous=true&endpoint=" + s.URL
}

// SetFaults replaces the server's faults. Requests that are stalled or trickling continue at full speed.
func (s *Server) SetFaults(f Faults) {
	s.mu.Lock()
	previous := s.faults
	s.faults = newInjector(f)
	s.mu.Unlock()
	previous.end()
}

// Counts returns the server's counters.
func (s *Server) Counts() Counts {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.counts
}

func (s *Server) add(counter *int64, n int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	*counter += n
}

// counter returns the count that a request belongs to.
func (s *Server) counter(r *http.Request, key string) *int64 {
	inUpload := r.URL.Query().Has("uploadId")
	switch {
	case r.Method == http.MethodHead:
		return &s.counts.Heads
	case r.Method == http.MethodGet && key == "":
		return &s.counts.Lists
	case r.Method == http.MethodGet:
		return &s.counts.Gets
	case r.Method == http.MethodDelete && inUpload:
		return &s.counts.Aborts
	case r.Method == http.MethodDelete, r.URL.Query().Has("delete"):
		return &s.counts.Deletes
	case r.Header.Get("X-Amz-Copy-Source") != "":
		return &s.counts.Copies
	case r.Method == http.MethodPut && inUpload:
		return &s.counts.Parts
	case r.Method == http.MethodPost && !inUpload:
		return &s.counts.Uploads
	}
	return &s.counts.Puts
}

// ServeHTTP implements http.Handler.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	name, key, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	if name == "-" {
		s.control(w, r)
		return
	}
	s.add(s.counter(r, key), 1)

	s.mu.Lock()
	faults := s.faults
	s.mu.Unlock()
	failure := faults.pick(r)
	isWrite := r.Method != http.MethodGet && r.Method != http.MethodHead
	var body []byte
	if isWrite {
		body = faults.receive(r)
		s.add(&s.counts.BytesIn, int64(len(body)))
	}
	latency := faults.Latency
	completes := r.Method == http.MethodPost && r.URL.Query().Has("uploadId")
	if completes {
		latency = max(latency, faults.CompletionLatency)
	}
	faults.wait(r.Context(), latency)
	if !isWrite && (failure == LostResponse || failure == Late) {
		failure = ""
	}
	if failure != "" || (isWrite && faults.ReadOnly) || (r.Method == http.MethodPut && faults.Full) {
		s.add(&s.counts.Failed, 1)
	}
	write := writeRequest{r.Method, name, key, r.URL.Query(), r.Header, body, faults.EqualParts}
	kind, isAfter := strings.CutSuffix(string(failure), afterEffect)
	applied := isAfter && isWrite
	if applied {
		s.serveWrite(httptest.NewRecorder(), write, faults, "")
	}
	w, ok := faults.inject(Failure(kind), w, r)
	if !ok {
		return
	}
	if applied {
		panic(http.ErrAbortHandler) // the stall has ended
	}
	if completes && faults.CompletionBlanks > 0 {
		w = faults.sendBlanks(r.Context(), w)
	}
	if applyRules(w, r, name, key, faults.Faults) {
		return
	}
	bucket := s.buckets[name]
	removable, ok := bucket.(Removable)
	switch {
	case bucket == nil, ok && !removable.Exists():
		writeError(w, http.StatusNotFound, "NoSuchBucket")
	case isWrite:
		s.serveWrite(w, write, faults, failure)
	case r.URL.Query().Has("uploadId"):
		notImplemented.send(w)
	case key != "" && r.URL.Query().Has("tagging"):
		serveTags(w, r, bucket, key)
	case key != "":
		s.add(&s.counts.Bytes, serveObject(w, r, bucket, key))
	case r.URL.Query().Has("versioning"):
		serveVersioning(w, bucket)
	case r.URL.Query().Has("versions"):
		serveVersions(w, r.URL.Query(), bucket)
	case r.Method == http.MethodGet:
		serveListing(w, r.URL.Query(), name, bucket, faults.Faults)
	}
}

func (s *Server) control(w http.ResponseWriter, r *http.Request) {
	switch r.Method + " " + r.URL.Path {
	case "GET /-/counts":
		_ = json.NewEncoder(w).Encode(s.Counts())
	case "PUT /-/faults":
		var f Faults
		decoder := json.NewDecoder(r.Body)
		decoder.DisallowUnknownFields()
		if err := decoder.Decode(&f); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		s.SetFaults(f)
	default:
		http.NotFound(w, r)
	}
}

func writeError(w http.ResponseWriter, status int, code string) {
	w.Header().Set("Content-Type", "application/xml")
	w.Header().Set("X-Amz-Request-Id", "1")
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code><Message>%s</Message></Error>", code, http.StatusText(status))
}

// serveObject answers GetObject or HeadObject, and returns the bytes of data that it sent.
func serveObject(w http.ResponseWriter, r *http.Request, bucket Bucket, key string) int64 {
	obj, ok := getVersion(bucket, key, r.URL.Query().Get("versionId"))
	if !ok {
		// With this header, a miss costs kvd one request, as it does in AWS and MinIO.
		w.Header().Set("X-Minio-Error-Code", "NoSuchKey")
		writeError(w, http.StatusNotFound, "NoSuchKey")
		return 0
	}
	if want := r.Header.Get("If-Match"); want != "" && strings.Trim(want, `"`) != obj.ETag {
		writeError(w, http.StatusPreconditionFailed, "PreconditionFailed")
		return 0
	}
	if r.Method == http.MethodGet && obj.Header.Get("X-Amz-Storage-Class") == "GLACIER" {
		writeError(w, http.StatusForbidden, "InvalidObjectState")
		return 0
	}
	header := w.Header()
	status := http.StatusOK
	start, end := int64(0), obj.Size
	if spec, ok := strings.CutPrefix(r.Header.Get("Range"), "bytes="); ok {
		start, end = parseRange(spec, obj.Size)
		if start >= end {
			writeError(w, http.StatusRequestedRangeNotSatisfiable, "InvalidRange")
			return 0
		}
		status = http.StatusPartialContent
		header.Set("Content-Range", fmt.Sprintf("bytes %d-%d/%d", start, end-1, obj.Size))
	}
	header.Set("Accept-Ranges", "bytes")
	header.Set("Content-Length", strconv.FormatInt(end-start, 10))
	header.Set("Content-Type", "application/octet-stream")
	header.Set("ETag", `"`+obj.ETag+`"`)
	header.Set("Last-Modified", obj.ModTime.UTC().Format(http.TimeFormat))
	maps.Copy(header, obj.Header)
	header.Del(taggingHeader)
	if tags := obj.tags(); len(tags) > 0 {
		header.Set("X-Amz-Tagging-Count", strconv.Itoa(len(tags)))
	}
	w.WriteHeader(status)
	if r.Method == http.MethodHead {
		return 0
	}
	if err := obj.WriteRange(w, start, end-start); err != nil {
		panic(http.ErrAbortHandler)
	}
	return end - start
}

const taggingHeader = "X-Amz-Tagging"

type tag struct{ Key, Value string }

func (o Object) tags() (tags []tag) {
	values, _ := url.ParseQuery(o.Header.Get(taggingHeader))
	for key := range values {
		tags = append(tags, tag{key, values.Get(key)})
	}
	return tags
}

// serveTags answers GetObjectTagging.
func serveTags(w http.ResponseWriter, r *http.Request, bucket Bucket, key string) {
	obj, ok := getVersion(bucket, key, r.URL.Query().Get("versionId"))
	if !ok {
		noSuchKey.send(w)
		return
	}
	type Tagging struct {
		Tags []tag `xml:"TagSet>Tag"`
	}
	_ = xml.NewEncoder(w).Encode(Tagging{obj.tags()})
}

// parseRange returns the half-open interval that "first-last", "first-" or "-count" selects.
func parseRange(spec string, size int64) (start, end int64) {
	first, last, _ := strings.Cut(spec, "-")
	start, _ = strconv.ParseInt(first, 10, 64)
	n, _ := strconv.ParseInt(last, 10, 64)
	switch {
	case first == "":
		return max(size-n, 0), size
	case last == "":
		return start, size
	}
	return start, min(n+1, size)
}
