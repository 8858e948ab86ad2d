"""What is under deploy/, checked and run by the programs that it is for."""
