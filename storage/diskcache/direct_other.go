//go:build !linux

package diskcache

func canReadAtOnce() bool { return false }

func readAtOnce(spans []*span) (rest []*span) { return spans }
