"""Has the clocks of a simulated thread, on which only what a test says takes time."""

from spillway.dispatcher.ports import Clocks


class Thread:
    def __init__(self):
        self.running = self.paused = 0.0  # seconds so far
        self.cpu_readings = 0
        self.clocks = Clocks(lambda: self.running + self.paused, cpu=self._read_cpu)

    def _read_cpu(self):
        self.cpu_readings += 1
        return self.running

    def slowed(self, function, running, paused=0.0):
        """Returns the function, changed so that each call takes these seconds."""

        def call(*arguments):
            self.running += running
            self.paused += paused
            return function(*arguments)

        return call
