package s3test

import (
	"crypto/rand"
	"encoding/base64"
	"encoding/binary"
	"encoding/xml"
	"fmt"
	"hash/crc32"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
)

// minPartSize is the least that S3 accepts for a part that is not the last.
const minPartSize = 5 << 20

// maxDeletedObjects is the most objects that S3 deletes in one request.
const maxDeletedObjects = 1000

const checksumHeader = "X-Amz-Checksum-Crc32"

// An upload is a multipart upload that has not ended.
type upload struct {
	key    string
	header http.Header
	parts  map[int]Object
	// checksums has those of the parts. It is nil unless the upload has declared them.
	checksums map[int]string
	overtaken bool // see Memory.overtake
}

// A writeRequest is a request to change a bucket that has been received completely.
type writeRequest struct {
	method, bucket, key string
	query               url.Values
	header              http.Header
	body                []byte
	equalParts          bool // see Faults
}

// A reply is the response to a writeRequest.
type reply struct {
	status   int
	code     string // of the error
	etag     string
	checksum string
	body     string
}

var (
	noSuchKey          = reply{status: http.StatusNotFound, code: "NoSuchKey"}
	noSuchUpload       = reply{status: http.StatusNotFound, code: "NoSuchUpload"}
	preconditionFailed = reply{status: http.StatusPreconditionFailed, code: "PreconditionFailed"}
	invalidRequest     = reply{status: http.StatusBadRequest, code: "InvalidRequest"}
	requestConflict    = reply{status: http.StatusConflict, code: "ConditionalRequestConflict"}
	notImplemented     = reply{status: http.StatusNotImplemented, code: "NotImplemented"}
)

func (r reply) send(w http.ResponseWriter) {
	if r == preconditionFailed {
		refuseCondition(w)
		return
	}
	if r.code != "" {
		writeError(w, r.status, r.code)
		return
	}
	if r.etag != "" {
		w.Header().Set("ETag", `"`+r.etag+`"`)
	}
	if r.checksum != "" {
		w.Header().Set(checksumHeader, r.checksum)
	}
	w.WriteHeader(r.status)
	_, _ = io.WriteString(w, r.body)
}

// serveWrite answers a request that changes a bucket.
func (s *Server) serveWrite(w http.ResponseWriter, req writeRequest, faults *injector, failure Failure) {
	m, writable := s.buckets[req.bucket].(interface{ apply(writeRequest) reply })
	if faults.IgnoreConditions {
		req.header.Del("If-Match")
		req.header.Del("If-None-Match")
		req.header.Del("X-Amz-Copy-Source-If-Match")
	}
	creates := req.method != http.MethodDelete && !req.query.Has("uploadId") && !req.query.Has("delete")
	unencrypted := faults.Encryption != "" && req.header.Get("X-Amz-Server-Side-Encryption") != faults.Encryption
	switch {
	case faults.RejectConditions && req.isConditional():
		notImplemented.send(w)
	case !writable, faults.ReadOnly, creates && unencrypted:
		writeError(w, http.StatusForbidden, "AccessDenied")
	case faults.Full && req.method == http.MethodPut:
		writeError(w, http.StatusInsufficientStorage, "XMinioStorageFull")
	case faults.NoCopy && req.header.Get("X-Amz-Copy-Source") != "":
		notImplemented.send(w)
	case !slices.Contains(storageClasses, req.header.Get("X-Amz-Storage-Class")):
		writeError(w, http.StatusBadRequest, "InvalidStorageClass")
	case !req.isIntact():
		writeError(w, http.StatusBadRequest, "BadDigest")
	case failure == Late:
		faults.postpone(func() { m.apply(req) })
		panic(http.ErrAbortHandler)
	case failure == LostResponse:
		m.apply(req)
		panic(http.ErrAbortHandler)
	default:
		m.apply(req).send(w)
	}
}

func (r writeRequest) isConditional() bool {
	return r.header.Get("If-Match") != "" || r.header.Get("If-None-Match") != ""
}

func (r writeRequest) isIntact() bool {
	want := r.header.Get(checksumHeader)
	if want == "" || r.method != http.MethodPut {
		return true
	}
	return want == base64.StdEncoding.EncodeToString(binary.BigEndian.AppendUint32(nil, crc32.ChecksumIEEE(r.body)))
}

// storedHeaders are the prefixes of the headers that are stored with an object.
var storedHeaders = []string{
	"Cache-Control", "Content-Disposition", "Content-Encoding", "Content-Language", "Content-Type", "Expires",
	"X-Amz-Meta-", "X-Amz-Server-Side-Encryption", "X-Amz-Storage-Class", "X-Amz-Website-", taggingHeader,
}

var storageClasses = []string{"", "STANDARD", "STANDARD_IA", "REDUCED_REDUNDANCY"}

// attributes returns the headers that are stored with an object.
func (r writeRequest) attributes() http.Header {
	stored := http.Header{}
	for name, values := range r.header {
		if slices.ContainsFunc(storedHeaders, func(prefix string) bool { return strings.HasPrefix(name, prefix) }) {
			stored[name] = values
		}
	}
	return stored
}

func (m *Memory) apply(r writeRequest) reply {
	m.changing.Lock()
	defer m.changing.Unlock()
	switch {
	case r.key == "" && r.query.Has("delete"):
		return m.deleteObjects(r)
	case r.key == "":
		return notImplemented
	case r.query.Has("uploadId"):
		return m.applyToUpload(r)
	case r.method == http.MethodPost && r.query.Has("uploads"):
		id := m.createUpload(r.key, r.attributes())
		if r.header.Get("X-Amz-Checksum-Algorithm") == "CRC32" {
			m.uploads[id].checksums = map[int]string{}
		}
		return reply{
			status: http.StatusOK,
			body:   "<InitiateMultipartUploadResult><UploadId>" + id + "</UploadId></InitiateMultipartUploadResult>",
		}
	case r.method == http.MethodPost:
		return notImplemented
	}
	if refusal, ok := m.checkHeaders(r); !ok {
		return refusal
	}
	if r.method == http.MethodDelete {
		m.remove(r.key)
		return reply{status: http.StatusNoContent}
	}
	if r.header.Get("X-Amz-Copy-Source") != "" {
		return m.copyObject(r)
	}
	obj := objectOf(r.key, r.body)
	obj.Header = r.attributes()
	m.store(obj)
	return reply{status: http.StatusOK, etag: obj.ETag}
}

// deleteObjects answers DeleteObjects. Like MinIO, it ignores the conditions on the objects.
func (m *Memory) deleteObjects(r writeRequest) reply {
	type object struct{ Key string }
	var request struct{ Object []object }
	if xml.Unmarshal(r.body, &request) != nil || len(request.Object) > maxDeletedObjects {
		return reply{status: http.StatusBadRequest, code: "MalformedXML"}
	}
	for _, o := range request.Object {
		m.remove(o.Key)
	}
	type DeleteResult struct{ Deleted []object }
	body, _ := xml.Marshal(DeleteResult{request.Object}) // strings can always be encoded
	return reply{status: http.StatusOK, body: string(body)}
}

func (m *Memory) createUpload(key string, header http.Header) (id string) {
	if m.uploads == nil {
		m.uploads = map[string]*upload{}
	}
	id = rand.Text()
	m.uploads[id] = &upload{key: key, header: header, parts: map[int]Object{}}
	return id
}

func (m *Memory) checkHeaders(r writeRequest) (refusal reply, ok bool) {
	return m.checkCondition(r.key, strings.Trim(r.header.Get("If-Match"), `"`), r.header.Get("If-None-Match") == "*")
}

// checkCondition reports whether a key has the ETag, if that is not empty, and is absent if it must be.
func (m *Memory) checkCondition(key, etag string, absent bool) (refusal reply, ok bool) {
	current, exists := m.Get(key)
	switch {
	case !exists && m.recreates:
	case etag != "" && !exists:
		return noSuchKey, false
	case etag != "" && etag != current.ETag, absent && exists:
		return preconditionFailed, false
	}
	return reply{}, true
}

func (m *Memory) applyToUpload(r writeRequest) reply {
	id := r.query.Get("uploadId")
	u := m.uploads[id]
	switch {
	case u == nil || u.key != r.key:
		return noSuchUpload
	case r.method == http.MethodDelete:
		delete(m.uploads, id)
		return reply{status: http.StatusNoContent}
	case r.method == http.MethodPost:
		return m.complete(r, id)
	}
	number, _ := strconv.Atoi(r.query.Get("partNumber"))
	if r.header.Get("X-Amz-Copy-Source") != "" {
		return m.copyPart(r, u, number)
	}
	checksum := r.header.Get(checksumHeader)
	if (checksum != "") != (u.checksums != nil) {
		return invalidRequest
	}
	if checksum != "" {
		u.checksums[number] = checksum
	}
	u.parts[number] = objectOf("", r.body)
	return reply{status: http.StatusOK, etag: u.parts[number].ETag, checksum: checksum}
}

func (m *Memory) sourceOf(r writeRequest) (Object, bool) {
	path, _ := url.PathUnescape(r.header.Get("X-Amz-Copy-Source"))
	return m.Get(strings.TrimPrefix(path, r.bucket+"/"))
}

func (m *Memory) copyObject(r writeRequest) reply {
	source, ok := m.sourceOf(r)
	if !ok {
		return noSuchKey
	}
	obj := objectOf(r.key, source.Bytes())
	obj.Header = source.Header
	m.store(obj)
	return reply{status: http.StatusOK, body: `<CopyObjectResult><ETag>"` + obj.ETag + `"</ETag></CopyObjectResult>`}
}

func (m *Memory) copyPart(r writeRequest, u *upload, number int) reply {
	if u.checksums != nil && !isDirectoryBucket(r.bucket) {
		return invalidRequest // as in MinIO
	}
	source, ok := m.sourceOf(r)
	if !ok {
		return noSuchKey
	}
	if want := r.header.Get("X-Amz-Copy-Source-If-Match"); want != "" && strings.Trim(want, `"`) != source.ETag {
		return preconditionFailed
	}
	start, end := int64(0), source.Size
	if spec, ok := strings.CutPrefix(r.header.Get("X-Amz-Copy-Source-Range"), "bytes="); ok {
		start, end = parseRange(spec, source.Size)
	}
	return u.addCopy(number, source.slice(start, end))
}

func (m *Memory) complete(r writeRequest, id string) reply {
	var listed struct {
		Part []struct {
			PartNumber    int
			ETag          string
			ChecksumCRC32 string
		}
	}
	if err := xml.Unmarshal(r.body, &listed); err != nil || len(listed.Part) == 0 {
		return reply{status: http.StatusBadRequest, code: "MalformedXML"}
	}
	u := m.uploads[id]
	var parts []Object
	for i, p := range listed.Part {
		part, ok := u.parts[p.PartNumber]
		switch {
		case !ok || part.ETag != strings.Trim(p.ETag, `"`):
			return reply{status: http.StatusBadRequest, code: "InvalidPart"}
		case p.ChecksumCRC32 != u.checksums[p.PartNumber]:
			return invalidRequest
		case i > 0 && p.PartNumber <= listed.Part[i-1].PartNumber:
			return reply{status: http.StatusBadRequest, code: "InvalidPartOrder"}
		case i < len(listed.Part)-1 && part.Size < minPartSize:
			return reply{status: http.StatusBadRequest, code: "EntityTooSmall"}
		}
		parts = append(parts, part)
		isSmallerLast := i == len(listed.Part)-1 && part.Size < parts[0].Size
		if r.equalParts && part.Size != parts[0].Size && !isSmallerLast {
			return reply{status: http.StatusBadRequest, code: "InvalidPart"}
		}
	}
	if refusal, ok := m.checkHeaders(r); !ok {
		return refusal
	}
	if u.overtaken && r.isConditional() {
		return requestConflict
	}
	obj := concatenate(r.key, parts)
	obj.Header = u.header
	m.store(obj)
	delete(m.uploads, id)
	return reply{
		status: http.StatusOK,
		body:   `<CompleteMultipartUploadResult><ETag>"` + obj.ETag + `"</ETag></CompleteMultipartUploadResult>`,
	}
}

// slice returns a part that shares the bytes of o in [start, end).
func (o Object) slice(start, end int64) Object {
	return Object{
		Size:       end - start,
		ETag:       etagOf(fmt.Append(nil, o.ETag, start, end)),
		WriteRange: func(w io.Writer, off, n int64) error { return o.WriteRange(w, start+off, n) },
	}
}

// concatenate returns an object that shares the data of its parts.
func concatenate(key string, parts []Object) Object {
	obj := objectOf(key, nil)
	var etags []byte
	for _, p := range parts {
		obj.Size += p.Size
		etags = append(etags, p.ETag...)
	}
	obj.ETag = fmt.Sprint(etagOf(etags), "-", len(parts))
	obj.WriteRange = func(w io.Writer, off, n int64) error {
		for _, p := range parts {
			if length := min(n, p.Size-off); length > 0 {
				if err := p.WriteRange(w, off, length); err != nil {
					return err
				}
				n -= length
			}
			off = max(off-p.Size, 0)
		}
		return nil
	}
	return obj
}

// Uploads returns the keys of the multipart uploads that were neither completed nor aborted.
func (m *Memory) Uploads() []string {
	m.changing.Lock()
	defer m.changing.Unlock()
	var keys []string
	for _, u := range m.uploads {
		keys = append(keys, u.key)
	}
	return keys
}
