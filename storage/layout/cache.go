package layout

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"math"
	"strconv"
	"strings"

	"github.com/zeebo/xxh3"
)

// A request to a node's cache may name at most MaxCacheBatch keys or chunks, whose [FetchSize] may add
// up to at most MaxFetchBytes.
const (
	MaxCacheBatch = 1024
	MaxFetchBytes = 4 << 20
)

// FetchSize returns what a range of a chunk counts toward MaxFetchBytes: the blocks that it overlaps,
// but at least an eighth of the chunk, because a miss loads all of it.
func FetchSize(chunkLen, offset, length int) int {
	start, end := BlockRange(chunkLen, offset, length)
	return max(end-start, chunkLen/8)
}

// RunChunks is the length of a run: the neighboring chunks of an origin object that have the same
// owner, which can therefore read them from the origin with one request.
const RunChunks = MaxFetchBytes / ChunkSize

// LocalShard is the shard number of a node's chunk index, which holds the objects with FlagLocal.
const LocalShard = 0

// The only replicated values of a read-only cache namespace are its catalog, the copy of its head and its
// indexes. Their keys begin with catalogPrefix, which the key of an origin object cannot, and the
// namespace's ID. Only the ID chooses the shard (see HashKey). One log entry can therefore write catalog
// and head, and a snapshot of the shard has the manifest of every index that its catalog names.
const (
	catalogPrefix     = "\x00catalog"
	catalogHeaderSize = len(catalogPrefix) + 4
	indexInfix        = "index/"
)

// CatalogKey returns the key of a cache namespace's catalog.
func CatalogKey(namespace uint32) []byte {
	return binary.BigEndian.AppendUint32([]byte(catalogPrefix), namespace)
}

// HeadKey returns the key of a cache namespace's head.
func HeadKey(namespace uint32) []byte { return append(CatalogKey(namespace), "head"...) }

// IndexKeyPrefix returns the prefix of the keys of a cache namespace's indexes.
func IndexKeyPrefix(namespace uint32) []byte { return append(CatalogKey(namespace), indexInfix...) }

// IndexVersion is the version of every index. Nodes cache an index like an origin object that has this
// version and its [IndexKey].
const IndexVersion = "index"

// IndexKey returns the key of an index.
func IndexKey(namespace uint32, id uint64) []byte {
	return strconv.AppendUint(IndexKeyPrefix(namespace), id, 16)
}

// IsIndexKey reports whether key has the prefix of some namespace's indexes.
func IsIndexKey(key []byte) bool {
	return hasCatalogHeader(key) && bytes.HasPrefix(key[catalogHeaderSize:], []byte(indexInfix))
}

// ParseIndexKey is the inverse of IndexKey.
func ParseIndexKey(namespace uint32, key []byte) (id uint64, ok bool) {
	digits, ok := bytes.CutPrefix(key, IndexKeyPrefix(namespace))
	if !ok {
		return 0, false
	}
	id, err := strconv.ParseUint(string(digits), 16, 64)
	return id, err == nil
}

// RenumberKey returns what the key of a catalog, head or index becomes if its namespace gets the given
// ID. It returns any other key unchanged.
func RenumberKey(key []byte, namespace uint32) []byte {
	if !hasCatalogHeader(key) {
		return key
	}
	return append(CatalogKey(namespace), key[catalogHeaderSize:]...)
}

func hasCatalogHeader(key []byte) bool {
	return len(key) >= catalogHeaderSize && string(key[:len(catalogPrefix)]) == catalogPrefix
}

// CacheKey is the key of an origin object's chunk in a node's chunk index and disk tier.
type CacheKey [24]byte

// MakeCacheKey returns the key of an object's chunk.
func MakeCacheKey(id ValueID, index int64) (k CacheKey) {
	binary.BigEndian.PutUint64(k[copy(k[:], id[:]):], uint64(index))
	return k
}

// CacheScope names what nodes cache for one namespace. Its names are cryptographic hashes of
// everything that determines the contents, so no request can store one object under another's name.
type CacheScope struct {
	// Seed is the cluster's hash seed, which unlike the cluster's ID survives quorum recovery.
	Seed      uint64
	Namespace uint32
}

// Kinds of names in a CacheScope.
const (
	objectName = iota
	queryName
	attributesName
	evictableName
	evictableChunkName
)

func (s CacheScope) name(kind, number uint64, key []byte, version string) ValueID {
	b := make([]byte, 0, 256)
	for _, n := range [...]uint64{kind, s.Seed, uint64(s.Namespace), ChunkSize, number, uint64(len(key))} {
		b = binary.AppendUvarint(b, n)
	}
	b = append(b, key...)
	b = append(b, version...)
	sum := sha256.Sum256(b)
	return ValueID(sum[:])
}

// placeSeparator has spaces, which an entity tag cannot.
const placeSeparator = " at "

// JoinVersion returns the version of an origin object in a store that needs more than the identity of
// the content to find it, such as a commit. Versions that differ only in place stand for the same bytes.
func JoinVersion(content, place string) string { return content + placeSeparator + place }

// SplitVersion is the inverse of JoinVersion. Any other version is all content.
func SplitVersion(version string) (content, place string) {
	content, place, _ = strings.Cut(version, placeSeparator)
	return content, place
}

// ContentVersion returns the part of an origin object's version that identifies its bytes.
func ContentVersion(version string) string {
	content, _ := SplitVersion(version)
	return content
}

// Manifest returns the manifest of one version of an origin object. It does not depend on any
// revision, so an unchanged object stays cached across revisions.
func (s CacheScope) Manifest(key []byte, version string, size int64) Manifest {
	id := s.name(objectName, uint64(size), key, ContentVersion(version))
	return Manifest{Size: size, ChunkSize: ChunkSize, ID: id, InOrigin: true, OriginVersion: version}
}

// ObjectVersion returns the version that clients report for an origin object. It is the same in every
// cluster and without one. It is odd, and fits in a JSON number.
func ObjectVersion(originVersion string, size int64) uint64 {
	return xxh3.HashStringSeed(ContentVersion(originVersion), uint64(size))>>11 | 1
}

// ObjectVersion returns the [ObjectVersion] of the origin object that m describes.
func (m Manifest) ObjectVersion() uint64 { return ObjectVersion(m.OriginVersion, m.Size) }

// QueryID names a query about a snapshot of the origin or, if that is empty, about its current state.
func (s CacheScope) QueryID(query, snapshot string) ValueID {
	return s.name(queryName, 0, []byte(query), snapshot)
}

// AttributesID names the attributes of an origin object. In S3 they can be replaced without a new version,
// which changes the modification time. That is in Unix milliseconds, but headers have whole seconds.
func (s CacheScope) AttributesID(object ValueID, modTime int64) ValueID {
	return s.name(attributesName, uint64(modTime/1000), object[:], "")
}

// Placement returns the hash that chooses the owner of a chunk's run. It does not depend on the object's
// version, so the node that looks up a key is also the owner of its first chunk.
func (s CacheScope) Placement(key []byte, index int64) KeyHash {
	return KeyHash{Lo: mix(xxh3.HashSeed(key, s.Seed), mix(uint64(s.Namespace), uint64(index/RunChunks)))}
}

// Score ranks a node for weighted rendezvous hashing (Schindelhauer and Schomaker, 2005): the live
// node with the highest score owns the key. The score is positive, and a node's share of the keys
// is proportional to its weight, of which zero counts as one.
//
// Only the high 32 bits of Lo matter, so that the disk tier's index need not keep more.
func (h KeyHash) Score(id, weight uint64) float64 {
	uniform := (float64(mix(h.Lo>>32, mix(0, id))>>12) + 0.5) / (1 << 52)
	return float64(max(weight, 1)) / -math.Log(uniform)
}

// Description is what the origin reported about a key. It is zero if there is no object.
type Description struct {
	Size    int64
	ModTime int64 // Unix milliseconds, or zero if unknown
	Version string
}

// Exists reports whether the key has an object.
func (d Description) Exists() bool { return d.Version != "" }

// AttributesHeadSize is the length of chunk 0 of an AttributesID, which must not depend on the
// attributes because a reader has to know it. It holds their encoding's length and as much of that
// encoding as fits. If that is not all, chunk 1 is the whole encoding.
const AttributesHeadSize = 256

// EncodeAttributesHead returns chunk 0 for encoded attributes. It panics if they exceed
// MaxAttributesSize, which valid ones cannot.
func EncodeAttributesHead(attributes []byte) []byte {
	if len(attributes) > MaxAttributesSize {
		panic("layout: attributes exceed MaxAttributesSize")
	}
	head := make([]byte, AttributesHeadSize)
	binary.LittleEndian.PutUint16(head, uint16(len(attributes)))
	copy(head[2:], attributes)
	return head
}

// DecodeAttributesHead returns the start of the encoded attributes, which aliases head, and their length.
func DecodeAttributesHead(head []byte) (start []byte, length int) {
	length = int(binary.LittleEndian.Uint16(head))
	return head[2:min(2+length, len(head))], length
}
