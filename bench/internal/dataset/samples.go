// Package dataset generates the samples and large files of a training job, and has workers read them from
// kvd and the baselines. Any process can compute their contents, so readers verify every byte.
package dataset

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"sync"

	"github.com/kvd-io/kvd/bench/internal/harness"
)

// Samples have the sizes of ImageNet's images.
const (
	minSampleSize  = 55 << 10
	maxSampleSize  = 165 << 10
	MeanSampleSize = (minSampleSize + maxSampleSize) / 2
)

// A sample consists of a header with its number, and a body that starts at one of poolOffsets places in
// samplePool.
const (
	samplePrefix = "train/"
	headerSize   = 8
	poolOffsets  = 64 << 10
)

var samplePool = sync.OnceValue(func() []byte { return RandomBytes(maxSampleSize+poolOffsets, harness.Seed) })

// RandomBytes returns size bytes of incompressible data.
func RandomBytes(size int, seed uint64) []byte {
	var s [32]byte
	binary.LittleEndian.PutUint64(s[:], seed)
	value := make([]byte, size)
	_, _ = rand.NewChaCha8(s).Read(value) // never fails
	return value
}

func appendKey(b []byte, i int) []byte {
	b = append(b, samplePrefix...)
	b = strconv.AppendInt(b, int64(i), 10)
	return append(b, ".jpg"...)
}

// Key returns the key of sample i.
func Key(i int) string { return string(appendKey(nil, i)) }

func sampleBody(i int) []byte {
	hash := uint64(harness.Seed+i) * 0x9e3779b97f4a7c15 // Fibonacci hashing
	size := minSampleSize + int(hash>>33)%(maxSampleSize-minSampleSize+1)
	return samplePool()[hash%poolOffsets:][:size-headerSize]
}

func sampleSize(i int) int { return headerSize + len(sampleBody(i)) }

// Sample returns the contents of sample i, in new memory.
func Sample(i int) []byte {
	header := binary.LittleEndian.AppendUint64(nil, uint64(i))
	return append(header, sampleBody(i)...)
}

func verifySample(i int, data []byte) error {
	hasHeader := len(data) >= headerSize && binary.LittleEndian.Uint64(data) == uint64(i)
	if !hasHeader || !bytes.Equal(data[headerSize:], sampleBody(i)) {
		return fmt.Errorf("%s has the wrong contents", Key(i))
	}
	return nil
}

// Size returns the bytes of the first n samples.
func Size(n int) (total int64) {
	for i := range n {
		total += int64(sampleSize(i))
	}
	return total
}

// Write stores the first n samples as files under root, which it creates.
func Write(root string, n int) error {
	if err := os.MkdirAll(filepath.Join(root, samplePrefix), 0o700); err != nil {
		return err
	}
	for i := range n {
		if err := os.WriteFile(filepath.Join(root, Key(i)), Sample(i), 0o600); err != nil {
			return err
		}
	}
	return nil
}
