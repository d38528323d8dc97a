//go:build !linux

package arena

func populate([]byte) {}
