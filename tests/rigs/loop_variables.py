"""A loop's variables without a running frame."""


class Variables(dict):
    """Stands in for a stack of one frame."""

    functions = ("<module>",)

    def read(self):
        return [dict(self)]

    def cursors(self):
        return ()

    def write(self, assigned):
        self.update(assigned[0])
