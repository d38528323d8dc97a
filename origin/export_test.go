package origin

import "time"

var OpenForTest = open

// ExpireMark makes the next write look for the origin's mark again.
func (o *Origin) ExpireMark() { o.mark.seen.Store("", time.Now().Add(-markInterval)) }
