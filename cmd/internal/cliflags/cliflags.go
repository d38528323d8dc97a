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
	if _, ok := errors.AsType[*strconv.NumError](err); !ok {
		return invalid.Unwrap()
	}
	switch kind := invalid.GetFlag().Value.Type(); {
	case kind == "int":
		return errors.New("expected an integer")
	case kind == "intSlice", kind == "uintSlice":
		return errors.New("expected non-negative integers separated by commas")
	case strings.HasPrefix(kind, "uint"):
		bits, _ := strconv.Atoi(strings.TrimPrefix(kind, "uint")) // for example, "uint32"
		return fmt.Errorf("expected an integer from 0 to %d", ^uint64(0)>>(64-bits))
	}
	return invalid.Unwrap()
}
