//go:build !linux

package verbs

import "errors"

func mapTiles(uint64, uint64) ([]byte, func(), error) {
	return nil, nil, errors.New("memory registration requires Linux")
}

func populate([]byte) {}
