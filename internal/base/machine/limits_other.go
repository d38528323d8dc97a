//go:build !linux

package machine

func openFilesLimit() int { return 0 }

func mappingsLimit() int { return 0 }
