//go:build !linux

package diskcache

func canReadAtOnce() bool { return false }

func readAtOnce(spans []*span) (rest []*span) { return spans }

func writeAtOnce(uintptr, [][]byte, int64) (int, error) { return 0, nil }
