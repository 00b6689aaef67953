"""The parts of the CSI driver that only block volumes need."""
