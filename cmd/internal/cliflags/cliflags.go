// Package cliflags provides the flag definitions, error messages, help layout and reference
// generator shared by kvd and kvctl.
package cliflags

import (
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/pflag"
)

// ValueError describes the syntax that a flag expects, replacing the strconv message in a
// *pflag.InvalidValueError. The result omits the flag and value. Other errors are returned
// unchanged.
func ValueError(err error) error {
	var invalid *pflag.InvalidValueError
	if !errors.As(err, &invalid) {
		return err
	}
	switch kind := invalid.GetFlag().Value.Type(); {
	case kind == "duration":
		return errors.New("expected a duration such as 500ms, 10s or 5m")
	case kind == "bool":
		return errors.New("expected true or false")
	case kind == "int":
		return errors.New("expected an integer")
	case kind == "uintSlice":
		return errors.New("expected non-negative integers separated by commas")
	case strings.HasPrefix(kind, "uint"):
		bits, _ := strconv.Atoi(strings.TrimPrefix(kind, "uint")) // for example, "uint32"
		return fmt.Errorf("expected an integer from 0 to %d", ^uint64(0)>>(64-bits))
	}
	return invalid.Unwrap()
}
