package s3test

import (
	"bytes"
	"cmp"
	"encoding/hex"
	"encoding/xml"
	"hash/crc32"
	"iter"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

const maxPageKeys = 1000

// An entry of a listing is an object or a common prefix.
type entry struct {
	Object
	isPrefix bool
}

// entries yields the entries that have the prefix and follow the key after.
func entries(bucket Bucket, prefix, delimiter, after string) iter.Seq[entry] {
	return func(yield func(entry) bool) {
		from := max(prefix, after+"\x00")
		for {
			common := ""
			for obj := range bucket.List(from) {
				rest, ok := strings.CutPrefix(obj.Key, prefix)
				if !ok {
					return
				}
				if dir, _, found := strings.Cut(rest, delimiter); found && delimiter != "" {
					common = prefix + dir + delimiter
					break
				}
				if !yield(entry{Object: obj}) {
					return
				}
			}
			if common == "" {
				return
			}
			if common != after && !yield(entry{Object{Key: common}, true}) {
				return
			}
			from = common + "\xff" // no UTF-8 key contains this byte
		}
	}
}

// page returns up to limit entries, and whether more follow. last is the previous page's last key.
func page(bucket Bucket, query url.Values, last string, limit int, unordered bool) ([]entry, bool) {
	prefix, delimiter := query.Get("prefix"), query.Get("delimiter")
	after := query.Get("start-after")
	var found []entry
	if unordered {
		for e := range entries(bucket, prefix, delimiter, after) {
			if last == "" || compareHashes(e.Key, last) > 0 {
				found = append(found, e)
			}
		}
		slices.SortFunc(found, func(a, b entry) int { return compareHashes(a.Key, b.Key) })
	} else {
		for e := range entries(bucket, prefix, delimiter, max(after, last)) {
			found = append(found, e)
			if len(found) > limit {
				break
			}
		}
	}
	return found[:min(len(found), limit)], len(found) > limit
}

func compareHashes(a, b string) int {
	return cmp.Or(cmp.Compare(crc32.ChecksumIEEE([]byte(a)), crc32.ChecksumIEEE([]byte(b))), strings.Compare(a, b))
}

// serveListing answers ListObjects or ListObjectsV2.
func serveListing(w http.ResponseWriter, query url.Values, name string, bucket Bucket, faults Faults) {
	if query.Has("location") {
		_, _ = w.Write([]byte("<LocationConstraint></LocationConstraint>"))
		return
	}
	limit := maxPageKeys
	if n, err := strconv.Atoi(query.Get("max-keys")); err == nil && n > 0 {
		limit = min(n, limit)
	}
	token, err := hex.DecodeString(query.Get("continuation-token"))
	if err != nil {
		writeError(w, http.StatusBadRequest, "InvalidArgument")
		return
	}
	unordered := faults.Unordered || isDirectoryBucket(name)
	found, truncated := page(bucket, query, max(string(token), query.Get("marker")), limit, unordered)

	doc := document{omit: faults.Omit, urlEncoded: query.Get("encoding-type") == "url"}
	doc.Grow(256 * (len(found) + 1))
	doc.WriteString(xml.Header + `<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">`)
	doc.element("Name", name)
	doc.key("Prefix", query.Get("prefix"))
	doc.element("KeyCount", strconv.Itoa(len(found)))
	doc.element("MaxKeys", strconv.Itoa(limit))
	doc.element("IsTruncated", strconv.FormatBool(truncated))
	if doc.urlEncoded {
		doc.element("EncodingType", "url")
	}
	if truncated && query.Has("list-type") {
		doc.element("NextContinuationToken", hex.EncodeToString([]byte(found[len(found)-1].Key)))
	} else if truncated {
		doc.key("NextMarker", found[len(found)-1].Key)
	}
	for _, e := range found {
		doc.entry(e)
	}
	doc.WriteString("</ListBucketResult>")
	w.Header().Set("Content-Type", "application/xml")
	w.Header().Set("Content-Length", strconv.Itoa(doc.Len()))
	_, _ = w.Write(doc.Bytes())
}

// A document builds a listing. Package xml would cost more than the clients being measured.
type document struct {
	bytes.Buffer
	omit       []string
	urlEncoded bool
}

func (d *document) entry(e entry) {
	if e.isPrefix {
		d.WriteString("<CommonPrefixes>")
		d.key("Prefix", e.Key)
		d.WriteString("</CommonPrefixes>")
		return
	}
	d.WriteString("<Contents>")
	d.key("Key", e.Key)
	d.element("LastModified", e.ModTime.UTC().Format(time.RFC3339))
	d.element("ETag", "&quot;"+e.ETag+"&quot;")
	d.element("Size", strconv.FormatInt(e.Size, 10))
	d.WriteString("<StorageClass>STANDARD</StorageClass></Contents>")
}

func (d *document) key(name, key string) {
	if d.urlEncoded {
		d.element(name, strings.ReplaceAll(url.QueryEscape(key), "%2F", "/"))
		return
	}
	var escaped strings.Builder
	_ = xml.EscapeText(&escaped, []byte(key))
	d.element(name, escaped.String())
}

// element writes an element whose text is already escaped.
func (d *document) element(name, text string) {
	if slices.Contains(d.omit, name) {
		return
	}
	for _, s := range [...]string{"<", name, ">", text, "</", name, ">"} {
		d.WriteString(s)
	}
}
