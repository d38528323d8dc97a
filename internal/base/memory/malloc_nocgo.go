//go:build !cgo

package memory

const engineOnHeap = true

func tuneMalloc() {}
