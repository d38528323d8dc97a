package origin

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestWriteSpan(t *testing.T) {
	const url = "s3://bucket/step/shard"
	id := ClusterWriteID{Tag: []byte("tag"), Generation: 1, Version: 20, UnixMs: 1700000000000}
	stored := id.WithSpan(0xabc, 17, url)

	span, ok := ParseWriteSpan(stored, url)
	assert.True(t, ok)
	assert.Equal(t, WriteSpan{Log: 0xabc, Began: 17, Committed: 20}, span)
	_, ok = ParseWriteSpan(stored, "s3://bucket/copy/shard")
	assert.False(t, ok, "another program has copied the object")
	_, ok = ParseWriteSpan(id.String(), url)
	assert.False(t, ok)

	parsed, _ := ParseClusterWriteID(stored)
	assert.Equal(t, id, parsed, "older builds parse the ID in this way")
	assert.True(t, SameWrite(stored, id.String()))
	assert.True(t, SameWrite(stored, id.WithSpan(0xdef, 19, url)))
	assert.False(t, SameWrite(stored, NewDirectWriteID()))
	assert.False(t, SameWrite("", ""))
}
