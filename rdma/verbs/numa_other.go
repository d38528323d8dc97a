//go:build !linux

package verbs

func localNUMANodes() []int { return nil }
