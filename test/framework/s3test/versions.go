package s3test

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
)

// KeepVersions makes the bucket keep the versions that are replaced or deleted from now on.
func (m *Memory) KeepVersions() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.noncurrent = map[string][]Object{}
}

// Expire removes the noncurrent versions of a key, as a lifecycle rule does.
func (m *Memory) Expire(key string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.noncurrent, key)
}

func (m *Memory) retireLocked(obj Object) {
	if m.noncurrent != nil {
		m.noncurrent[obj.Key] = append(m.noncurrent[obj.Key], obj)
	}
}

// deleteMarkersLocked returns the positions of the delete markers whose keys are in [from, to).
func (m *Memory) deleteMarkersLocked(from, to string) (first, end int) {
	first, _ = slices.BinarySearch(m.deleteMarkers, from)
	end, _ = slices.BinarySearch(m.deleteMarkers, to)
	return first, max(first, end)
}

// countDeleteMarkers returns how many a listing of the keys with a prefix that follow after must skip.
func (m *Memory) countDeleteMarkers(prefix, after string) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	first, end := m.deleteMarkersLocked(max(prefix, after+"\x00"), prefix+"\xff")
	return end - first
}

func (m *Memory) keepsVersions() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.noncurrent != nil
}

// versions returns those of a key, newest first.
func (m *Memory) versions(key string) []Object {
	m.mu.Lock()
	defer m.mu.Unlock()
	versions := slices.Clone(m.noncurrent[key])
	if i, ok := m.searchLocked(key); ok {
		versions = append(versions, m.objects[i])
	}
	slices.Reverse(versions)
	return versions
}

// A versionedBucket is a Memory, or embeds one.
type versionedBucket interface {
	keepsVersions() bool
	versions(key string) []Object
}

// getVersion returns the version with an ID, or the current one if that is empty.
func getVersion(bucket Bucket, key, id string) (Object, bool) {
	versioned, ok := bucket.(versionedBucket)
	if !ok || id == "" {
		return bucket.Get(key)
	}
	for _, obj := range versioned.versions(key) {
		if obj.VersionID == id {
			return obj, true
		}
	}
	return Object{}, false
}

// serveVersioning answers GetBucketVersioning.
func serveVersioning(w http.ResponseWriter, bucket Bucket) {
	status := ""
	if versioned, ok := bucket.(versionedBucket); ok && versioned.keepsVersions() {
		status = "<Status>Enabled</Status>"
	}
	fmt.Fprintf(w, "<VersioningConfiguration>%s</VersioningConfiguration>", status)
}

// serveVersions answers ListObjectVersions, but only with the key that equals the prefix.
func serveVersions(w http.ResponseWriter, query url.Values, bucket Bucket) {
	versioned, ok := bucket.(versionedBucket)
	if !ok {
		notImplemented.send(w)
		return
	}
	key := query.Get("prefix")
	versions := versioned.versions(key)
	if query.Get("key-marker") == key {
		isMarker := func(obj Object) bool { return obj.VersionID == query.Get("version-id-marker") }
		versions = versions[slices.IndexFunc(versions, isMarker)+1:]
	}
	limit, err := strconv.Atoi(query.Get("max-keys"))
	if err != nil || limit < 1 {
		limit = maxPageKeys
	}
	doc := document{urlEncoded: query.Get("encoding-type") == "url"}
	doc.WriteString("<ListVersionsResult>")
	doc.element("EncodingType", query.Get("encoding-type"))
	doc.element("IsTruncated", strconv.FormatBool(len(versions) > limit))
	if len(versions) > limit {
		versions = versions[:limit]
		doc.key("NextKeyMarker", key)
		doc.element("NextVersionIdMarker", versions[limit-1].VersionID)
	}
	for _, obj := range versions {
		doc.WriteString("<Version>")
		doc.key("Key", key)
		doc.element("VersionId", obj.VersionID)
		doc.element("ETag", "&quot;"+obj.ETag+"&quot;")
		doc.element("Size", strconv.FormatInt(obj.Size, 10))
		doc.WriteString("</Version>")
	}
	doc.WriteString("</ListVersionsResult>")
	_, _ = w.Write(doc.Bytes())
}
