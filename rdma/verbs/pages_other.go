//go:build !linux

package verbs

func populate([]byte) {}
