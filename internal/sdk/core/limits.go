package core

import (
	"fmt"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// maxArgumentSize limits the prefixes, bounds and names that calls take. The nodes have stricter rules for
// most of them. This limit keeps a huge argument from being sent to every shard, and repeated when that times out.
const maxArgumentSize = 4 * kvd.MaxKeySize

// checkSize returns [kvd.ErrInvalid] if one of the arguments exceeds maxArgumentSize. what describes them.
func checkSize[T string | []byte](what string, arguments ...T) error {
	for _, argument := range arguments {
		if len(argument) > maxArgumentSize {
			return fmt.Errorf("%w: %s of %d bytes exceeds the limit of %d",
				kvd.ErrInvalid, what, len(argument), maxArgumentSize)
		}
	}
	return nil
}
