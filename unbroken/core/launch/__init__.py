"""What a command of unbroken passes to the processes that it starts."""
