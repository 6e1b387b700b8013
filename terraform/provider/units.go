package provider

import (
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// Durations and sizes are spelled as in policy files; see client/files/policy_file.py.

type unit struct {
	name string
	size int64
}

const decimalPattern = `\s*(\d+(?:\.\d+)?)\s*`

var (
	durationUnits = []unit{{"d", 86_400_000}, {"h", 3_600_000}, {"m", 60_000}, {"s", 1000}, {"ms", 1}}
	sizeUnits     = []unit{{"TiB", 1 << 40}, {"TB", 1e12}, {"GiB", 1 << 30}, {"GB", 1e9}, {"MiB", 1 << 20}, {"MB", 1e6},
		{"KiB", 1 << 10}, {"kB", 1e3}, {"", 1}, {"B", 1}}

	bareNumber    = regexp.MustCompile(`^` + decimalPattern + `$`)
	durationPart  = regexp.MustCompile(decimalPattern + `(ms|[smhd])\s*`)
	wholeDuration = regexp.MustCompile(`^(?:` + durationPart.String() + `)+$`)
	wholeSize     = regexp.MustCompile(`^` + decimalPattern + `([A-Za-z]*)\s*$`)
)

// checkUnit refuses a configured duration that is a number other than 0, because somebody who writes 7 may mean days.
func checkUnit(text string) error {
	if number, err := strconv.ParseFloat(strings.TrimSpace(text), 64); err != nil || number == 0 || !bareNumber.MatchString(text) {
		return nil
	}
	return fmt.Errorf(`%[1]s has no unit; write "%[1]ss", "%[1]sm", "%[1]sh" or "%[1]sd"`, strings.TrimSpace(text))
}

// parseDuration rounds to milliseconds, which is what nodes store. A number means seconds, as in lease_seconds, or in a stored state.
func parseDuration(text string) (time.Duration, error) {
	if bareNumber.MatchString(text) {
		text += "s"
	}
	if !wholeDuration.MatchString(text) {
		return 0, fmt.Errorf(`%q is not a duration, such as "30s", "5m", "1h" or "7d"`, text)
	}
	ms := 0.0
	for _, part := range durationPart.FindAllStringSubmatch(text, -1) {
		amount, _ := scaled(part[1], part[2], durationUnits)
		ms += amount
	}
	if ms >= float64(math.MaxInt64/time.Millisecond) {
		return 0, fmt.Errorf("%q is too long", text)
	}
	return time.Duration(math.Round(ms)) * time.Millisecond, nil
}

func parseSize(text string) (uint64, error) {
	if exact, err := strconv.ParseUint(text, 10, 64); err == nil {
		return exact, nil
	}
	if parts := wholeSize.FindStringSubmatch(text); parts != nil {
		if size, ok := scaled(parts[1], parts[2], sizeUnits); ok && size < math.MaxInt64 {
			return uint64(math.RoundToEven(size)), nil
		}
	}
	return 0, fmt.Errorf(`%q is not a size, such as "10MiB", "1GB" or a number of bytes`, text)
}

func scaled(digits, name string, units []unit) (float64, bool) {
	amount, _ := strconv.ParseFloat(digits, 64) // too many digits give infinity, which callers refuse
	for _, one := range units {
		if strings.EqualFold(one.name, name) {
			return amount * float64(one.size), true
		}
	}
	return 0, false
}

// spelled writes an amount in the largest unit that divides it.
func spelled(amount int64, units []unit) string {
	for _, one := range units {
		if amount != 0 && amount%one.size == 0 {
			return fmt.Sprint(amount/one.size, one.name)
		}
	}
	return "0"
}
